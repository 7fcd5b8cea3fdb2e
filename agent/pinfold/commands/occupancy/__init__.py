"""`pinfold occupancy`. command.py connects to the node service, and reports.py filters, prints and watches the reports."""

"""The kubectl plugin `kubectl pinfold`: commands (cli.py), API requests (client.py), the loop of `wait` (waiting.py) and output
formats (printer.py).

The results are computed in `pinfold.occupancy.annotations`. Requests run `kubectl get --raw`, and so use kubectl's
flags and credentials.
"""

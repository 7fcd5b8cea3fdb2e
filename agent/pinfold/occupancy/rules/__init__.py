"""Builds the occupancy report, without I/O. Start in values.py for its content, and in report.py for its computation."""

"""Compares the placement decisions of two commits: `python -m tests.comparison --help`."""

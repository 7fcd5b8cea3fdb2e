"""Tests of the promises to users of earlier releases: the Python client and stored formats."""

"""Tests of the promises to users of earlier releases: Python names and stored formats."""

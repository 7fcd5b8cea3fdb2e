"""Parses any input: YAML and JSON with limits (documents.py, invisible.py, json_text.py), typed access to
the result (fields.py), and Go's durations (go_durations.py).
"""

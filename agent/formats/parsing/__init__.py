"""Parses any input: YAML and JSON with limits (documents.py, kubectl_yaml.py, invisible.py, json_text.py), typed access to
the result (fields.py), and Go's durations (go_durations.py).
"""

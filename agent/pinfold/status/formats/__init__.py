"""Encodes the node's status, without I/O. Start in status_json.py; node_messages.py has the gRPC messages.

model/status_keys.py defines and documents the JSON keys. They are stable: add keys, but do not rename or remove them.
"""

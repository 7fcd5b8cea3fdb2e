"""Reads, writes and verifies the kubelet's checkpoint files, and converts them to and from pinfold's state.

Start in cpu_manager.py for one file format, and in handover.py for the conversion. The kubelet's checksums depend on Go's
types and its JSON encoding, which go_types.py and go_json.py reproduce for checksum.py.
"""

"""Converts the messages of the container runtime's NRI, without I/O. enforcement/runtime/nri.py has the connection."""

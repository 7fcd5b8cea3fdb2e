"""Encodes and decodes the stored files: pinfold's state (state.py), the evictions (evictions.py), and the kubelet's (kubelet/).

An older format is converted once, where it is read, so that no other code knows of it.
"""

"""Reads, writes and verifies the kubelet's checkpoint files, and converts them to and from pinfold's state."""

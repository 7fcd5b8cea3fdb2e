"""Encodes the occupancy report, without I/O. Start in report.py, which has its JSON and the placement annotations.

node_resource_topology.py and heartbeat.py encode the node's object in Kubernetes.
"""

"""What the agent serves: PodResources (podresources.py), the node service (node_messages.py), occupancy reports
(occupancy.py), and the node's object in Kubernetes (node_resource_topology.py, heartbeat.py).
"""

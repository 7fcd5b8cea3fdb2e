"""What the kubelet's settings mean for pinfold. Start in settings.py, which has those that pinfold inherits.

policy.py and reservation.py find conflicts, and advice.py says where to change a setting of the kubelet.
version.py and partitions.py keep what the agent has read in its Node.
"""

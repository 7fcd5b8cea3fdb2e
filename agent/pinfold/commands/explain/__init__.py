"""`pinfold explain`. Start in command.py; the answers are computed in explain/.

offline_node.py builds a node when no agent is asked, and interference.py samples the CPUs of a running pod.
"""

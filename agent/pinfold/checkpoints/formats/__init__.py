"""Stored files: the checkpoints of pinfold (state.py) and of the kubelet (kubelet_files/), the decision log
(decision_record.py), evictions (evictions.py), and their redaction for a support bundle (redaction.py).
"""

"""Aligns pods with the devices that the kubelet or a DRA driver has chosen for them.

Start in assigned.py, which decides whether a pod waits for its devices, and whether it is misaligned with them. claimed.py
finds the devices of resource claims, and claim_admission.py admits a pod beside them.
"""

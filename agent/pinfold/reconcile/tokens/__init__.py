"""The CPU tokens that guide the kubelet's choice of devices.

cpu_tokens.py computes them, device_choice.py predicts the kubelet's choice, and token_requests.py finds the pods that
lack tokens.
"""

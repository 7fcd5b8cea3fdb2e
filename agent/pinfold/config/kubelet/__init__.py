"""Finds this node's kubelet, and reads its command line and its configuration as the kubelet does.

Start in locate.py. To support another Kubernetes distribution, add it to distributions.py.
What pinfold concludes from these settings is in config/resolve/kubelet/.
"""

"""Discovery of this node's kubelet.

The module `locate` is the entry point. To support another Kubernetes distribution, add it to `distributions`.
"""

"""Decodes and encodes pods.

Start in pods.py, which converts a core/v1 Pod. manifests.py adds what is particular to a manifest, node_pods.py to a pod of a
kubelet or an API server, and stored_pods.py to a pod in pinfold's own files. workloads/ finds the pods that other objects create.
"""

"""Finds the pods that a workload would create.

Start in pod_templates.py, which reads the built-in kinds. For a custom resource, operator_pods.py combines the search by
structure (embedded_pods.py) with what is known about its controller (workload_kinds.py).
"""

"""Decodes pods, and the objects that create them.

| subject | files |
| --- | --- |
| a pod | pods.py, resource_lists.py, pod_fields.py, manifest_lint.py, pod_names.py, ignored_keys.py, resource_claims.py |
| pods, by origin | manifests.py, pod_templates.py, node_pods.py, pod_messages.py |
| the replicas of a workload | replicas.py |
| pods of custom resources | operator_pods.py, embedded_pods.py, workload_kinds.py |
"""

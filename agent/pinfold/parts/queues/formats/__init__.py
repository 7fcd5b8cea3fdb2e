"""Decodes the input of queue accounting.

| subject | files |
| --- | --- |
| queue objects | queue_objects.py, queue_pods.py, queue_usage.py, kai_settings.py, other_schedulers.py |
| mistakes in queue objects | invalid_objects.py, queue_warnings.py |
| jobs | workload_manifests.py, pod_constraints.py, dra_gpus.py |
"""

"""Delivers the occupancy reports. There are three targets:

* Kubernetes: kubernetes.py has the threads, which write through topology_object.py and pod_annotations.py.
* A queue accountant: accountant_client.py.
* A directory: spool.py.

daemon/publish/reporter.py calls them, and counts and logs their failures.
"""

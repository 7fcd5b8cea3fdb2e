"""The HTTP client for a kubelet or an API server. Start in client.py.

| to change | edit |
| --- | --- |
| the address, certificates and proxies | access.py |
| authentication | kubeconfig.py for the file; credentials.py for tokens, certificates and exec plugins |
| how objects are listed and watched | list_watch.py; supervised_watch.py detects a watch that has stalled |
| the backoff after a failure | support/process/worker.py |

Its main users are the pod sources in pods/sources/ and the writers of reports in occupancy/delivery/.
"""

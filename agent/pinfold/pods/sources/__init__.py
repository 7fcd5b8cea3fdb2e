"""The pod sources: a manifest directory (manifests.py), the kubelet (kubelet.py), the API server (apiserver.py), and the
kubelet's Pods API (pods_api.py).

Start in source.py, the thread that the remote sources share. An unreachable source keeps its last list, so an outage
terminates no pod. policies/pods/source_kinds.py says what each source knows.

The pods of several sources are merged by UID. After a sign of a resize, the kubelet is polled every 50 ms until its list
shows the resize, for up to 2 s.
"""

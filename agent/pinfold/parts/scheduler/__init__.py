"""The kube-scheduler extender, `pinfold scheduler-extender`. It stores nothing. Its decisions are in
`pinfold.parts.scheduler.rules.placement`.

* `cluster.py` watches reports and pods, reads claims, binds pods, and wakes pending ones.
* `api.py` has the HTTP routes that kube-scheduler calls.
* `metrics.py` has the metrics.
"""

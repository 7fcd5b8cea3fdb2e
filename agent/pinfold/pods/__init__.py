"""Gets the node's pods from their sources, and turns them into values.

Start in desired.py: `DesiredPod` is what every source hands to a reconciliation. sources/ reads a manifest directory, the
kubelet or the API server, formats/ decodes what they return, and lint/ finds mistakes in a manifest.

| to change | edit |
| --- | --- |
| a field of a pod that pinfold reads, or the check of a name | formats/pods.py |
| the defaults of a manifest | formats/manifests.py |
| which edits of a manifest recreate its pod | formats/fingerprints.py |
| how sizes and resizes are read from a Kubernetes pod's status | formats/node_pods.py |
| how soon the kubelet is polled again after a change | sources/source.py |
| which files of the manifest directory are read | sources/manifests.py |
| a finding about requests and limits, or about labels and annotations | lint/resources.py, lint/metadata.py |
| the pods that a workload or a custom resource creates | formats/workloads/ |
| the NUMA node of the device in `near=` | device_locality.py |
| the QoS class, the sum of the requests, or the API server's validation | policies/pods/ |
| when a pod that is no longer listed counts as gone | reconcile/wanted_pods.py, reconcile/completeness.py |
"""

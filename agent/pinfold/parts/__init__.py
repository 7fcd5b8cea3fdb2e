"""The optional parts. Each is off by default, and the agent pins pods without any of them.

Start in the page of a part:

| part | what it does |
| --- | --- |
| queues/ | accounts the pods of a cluster to KAI-Scheduler's queues, checks their resizes, and simulates that scheduler |
| teams/ | applies those queues on a host without Kubernetes, and evicts for them |
| scheduler/ | lets kube-scheduler choose a node that can pin the pod |
| device_plugin/ | makes the kubelet choose devices near free CPUs |

Only startup/, tools/ and commands/ import a part. The agent's loop reaches one through the hooks of a feature.
"""

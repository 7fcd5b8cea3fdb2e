"""The values that the subjects share. They are immutable, and do no I/O.

Start in state.py: `State` is the input and the output of every decision. pod.py has the pod, and cpuset.py and quantity.py
have the sets and amounts in both. text/ formats these values for people. The machine is in topology/machine.py.

| to change | edit |
| --- | --- |
| what the agent remembers about a pod | `PodRecord` in state.py, and its schema in checkpoints/formats/state.py |
| a field of the Kubernetes pod that pinfold reads | `Pod` in pod.py, and pods/formats/pods.py |
| a fact that the agent adds to a pod | `AgentFacts` in pod.py, and pods/formats/stored_pods.py |
| how the requests of init containers and sidecars add up | `aggregate` and `most_at_once` in pod.py |
| how CPUs become shares, a weight or a quota | cgroup_settings.py |
| the names of the cgroups of pods and containers | cgroup_names.py |
| which Kubernetes version has which option | versions.py |
| a key of the status, or a kind of problem | status_keys.py, problems.py |
"""

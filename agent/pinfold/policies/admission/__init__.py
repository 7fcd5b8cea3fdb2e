"""Pod admission: whether one pod is admitted or rejected, and why.

Start in pod.py: `admit_pod` runs these checks in order, and the first one that fails determines the reason.

| check | rejection reason | file |
| --- | --- | --- |
| would the API server accept the resources | `InvalidPod` | ../pods/validation.py |
| which containers get exclusive CPUs and memory | - | ../eligibility.py |
| can the node meet the pod's CPU preferences | `InvalidCPUPreference`, `CPUPreferenceUnavailable` | ../accepted_cpus.py |
| is there an acceptable set of NUMA nodes | `TopologyAffinityError` | ../topologymanager |
| pod-level resources: are CPUs left for the pod shared pool | `EmptyPodSharedPoolError` | ../allocation/pod_level.py |
| `full-pcpus-only`: can the CPUs be whole cores | `SMTAlignmentError` | ../cpumanager |
| are the CPUs and memory free, and is the shared pool large enough | `UnexpectedAdmissionError` | ../allocation/scopes.py |
| does the pod fit the node's allocatable resources | `OutOfcpu`, `OutOfmemory`, `OutOfpods`, ... | ../node_fit.py |
| are its hugepages actually free (`node.freeHugepages: refuse`) | see the file | ../memorymanager/hugepages.py |
| would it get exclusive CPUs or pinned memory while the agent is paused | `Paused` | pod.py |

`admit_pod` takes the node as one value, `AdmissionNode` in node.py. To add an input of admission:

1. Add a field without a default to `AdmissionNode`, and its check to `admit_pod`. Every trial gets the field through `replace`.
2. Run mypy, which names each place that builds the value. The agent decides on that of `Observation.describe_node`, and
   explains from that of `NodeView.take_snapshot`. The extender and `kubectl pinfold fit` use `AdmissionInputs.describe_node`.
3. If the agent observes the input, also set it in `Observation.of`, from which trial reconciliations start, and encode it
   with the other fields of `Observation` in reconcile/decision_log/. If it can change while the state does not, compare it in
   `StateManager.reconcile`, which then retries the rejected pods, and in `WaitingPods.follow`, which then renews their messages.
4. Give it a value in tests/harness/snapshots.py, and a mode in tests/explain/test_one_verdict.py.

Rules and their sources:

* A pod that already has an allocation keeps it, without any check. The kubelet admits it again and may reject it
  (kubernetes/kubernetes#129078).
* A rejection changes nothing. All checks work on a draft (../allocation/draft.py) that is committed only as a whole.
* Exclusive CPUs require a Guaranteed pod and an integer CPU request. In a pod with pod-level resources they require
  a container whose own requests equal its limits (KEP-3570, KEP-1769, KEP-5526).
* Scope `container` aligns each container in turn, and scope `pod` aligns the whole pod (KEP-693). In scope `pod`, a
  pod with pod-level resources gets one allocation; what its exclusive containers leave is the pod shared pool
  (KEP-5526).
* An exclusive allocation leaves at least `node.minSharedCPUs` in the shared pool, because a runtime treats an empty
  cpuset as "no change" (kubernetes/kubernetes#141196).

Example: 8 CPUs, 0-3 on NUMA node 0 and 4-7 on node 1, CPU 0 reserved, scope `pod`, topology policy `best-effort`. A
pod requests 4 CPUs in `.spec.resources`, and has a container `app` with 2 CPUs and a container `log` with 500m:

    the pod gets 4-7: `app` gets 4-5 exclusively, `log` runs on 6-7, other pods share 0-3

With 2 CPUs in `.spec.resources`, `app` takes both, none is left for `log`, and the pod is rejected:

    EmptyPodSharedPoolError: pod rejected, sum of exclusive container cpu requests equals pod budget

rejection_hints.py has the hints with which the agent logs a rejection. explain/ searches for what would fit.
pods/lint/ finds mistakes in a manifest without a machine.
"""

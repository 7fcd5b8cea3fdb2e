"""One pod: admitted or refused, and why.

Begin in pod.py: `admit_pod` makes these checks in this order, and the first one that fails gives the reason.

| check | reason of a refusal | file |
| --- | --- | --- |
| would an API server take the resources | `InvalidPod` | ../pods/validation.py |
| which containers get exclusive CPUs and memory | - | eligibility.py |
| is there an acceptable set of NUMA nodes | `TopologyAffinityError` | ../topologymanager, misalignment.py explains |
| pod-level resources: do containers without exclusive CPUs have any left | `EmptyPodSharedPoolError` | pod_level.py |
| `full-pcpus-only`: can the CPUs be whole cores | `SMTAlignmentError` | ../cpumanager |
| are the CPUs and the memory free, and is the minimum left to share | `UnexpectedAdmissionError` | draft.py, pod.py |
| does the pod fit the node beside the others | `OutOfcpu`, `OutOfmemory`, `OutOfpods`, ... | node_fit.py |
| are its hugepages really free (`node.freeHugepages: refuse`) | see there | ../memorymanager/hugepages.py |

Rules and their source:

* A pod that holds its grants keeps them, before any check. The kubelet admits it anew and may refuse it
  (kubernetes/kubernetes#129078).
* A refusal changes nothing. All checks work on a draft (draft.py) that becomes the state only as a whole.
* Exclusive CPUs need a Guaranteed pod and a whole number of CPUs. In a pod with pod-level resources they need a
  container whose own requests equal its limits (KEP-3570, KEP-1769, KEP-5526).
* Scope `container` aligns one container after the other, scope `pod` the pod as a whole (KEP-693). In scope `pod` a pod
  with pod-level resources gets one allocation; what its exclusive containers leave is the pod's shared pool (KEP-5526).
* An exclusive grant leaves at least `node.minSharedCPUs` to the shared pool, since a runtime takes an empty set for "no
  change" (kubernetes/kubernetes#141196).

Example: 8 CPUs, 0-3 on NUMA node 0 and 4-7 on node 1, CPU 0 reserved, scope `pod`, topology policy `best-effort`. A pod
has 4 CPUs of its own in `.spec.resources`, a container `app` with 2 CPUs and a container `log` with 500m:

    the pod gets 4-7: `app` gets 4-5 for itself, `log` runs on 6-7, other pods share 0-3

With 2 CPUs in `.spec.resources`, `app` takes both, `log` has none, and the pod is refused:

    EmptyPodSharedPoolError: pod rejected, sum of exclusive container cpu requests equals pod budget

The other files: result.py has the answer, placements.py says how each container runs under it, explain.py puts a
decision into numbers, sharing.py says why a container has no exclusive CPUs, lint.py finds mistakes in a pod file
without any machine.
"""

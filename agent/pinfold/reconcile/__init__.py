"""Reconciliation: computes the next state of all pods from the desired and the observed state.

Start in decide.py: `decide` takes the state, an `Observation` (observation.py) and the previously rejected pods, and
runs these steps (steps.py) in order:

1. `follow_known`: admitted pods. Their source may have resized them, terminated them, or stopped listing them.
2. `release_unknown`: allocations of pods that have no record.
3. `replace_lost`: pods whose CPUs or NUMA nodes did not come back after a reboot (../repair/replacement.py).
4. `try_resizes`: pending resizes, in the kubelet's order (../resize).
5. `place`: unplaced pods, which a kubelet runs although their allocation did not fit.
6. `admit_new`: desired pods that are not admitted yet (../admission).

Pins (pin_changes.py) and host queues (`pinfold.parts.teams.rules`) take part through the hooks in handlers.py. If a
hook fails, only
the pods of that handler wait (suspension.py).

Resources that one step releases are available to the next, so running pods take precedence over unplaced pods, and
those over new pods.

Rules and their sources:

* An allocation is released with its pod, never with a container: it is keyed by pod UID and container name.
* An allocation is released only with proof that the pod is no longer running. An unreachable source proves nothing,
  nor does one list without the pod: a restarting kubelet serves `/pods` before it knows its pods
  (cmd/kubelet/app/server.go).
* A terminated pod's CPUs are released immediately, without waiting for another event (kubernetes/kubernetes#107074).
* A `pinfold pin` pod whose unit is deleted or masked is released only if that makes room for a waiting pod.
* So is a pod that was deleted by force and still runs. The kubelet gives its CPUs to the next pod at once.
  Its pages stay, so with pinned memory on several NUMA nodes it keeps a record until it has stopped.
* A kubelet's admission is final (beside_kubelet.py). A pod whose allocation does not fit runs in the shared pool,
  `unplaced`, and is retried.
* A running manifest pod gets a new size only in `start_resize`, so that its limits are checked against its usage.
* Resizes are tried in the order of KEP-1287: first those that increase nothing, then by priority.

Example: 8 CPUs, CPU 0 reserved. A kubelet lists the running pods a (2 CPUs), b (4) and c (3):

    a/app=1-2 b/app=3-6 shared=0,7         c is unplaced: one CPU is free, and it shares 0,7

Pod a terminates, and the list has b and c:

    b/app=3-6 c/app=1-2,7 shared=0         released a, placed c

Other files: desired.py decides which pods continue, completeness.py when a list proves that a pod is gone, steady.py
which pods can be skipped, devices.py which wait for their devices, holding.py which containers wait for CPUs, and
eviction.py whose eviction timers run. preferences.py tracks the CPU preferences that a pod was granted.
events.py and resize_events.py define the messages of Kubernetes Events. adoption.py adopts the pods that run without a
state, and late_starts.py tracks the containers that started unpinned. claimed_devices.py finds the devices of resource
claims, and claim_admission.py admits a pod beside them. tokens/ guides the kubelet's choice of devices.
"""

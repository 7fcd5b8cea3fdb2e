"""Reconciliation: computes the next state of all pods from the desired and the observed state.

Start in decide.py: `decide` takes the state, an `Observation` (observation.py) and the previously rejected pods, and
runs the functions of steps/ in this order:

1. `follow_known`: admitted pods. Their source may have resized them, terminated them, or stopped listing them.
2. `release_unknown`: allocations of pods that have no record.
3. `replace_lost`: pods whose CPUs or NUMA nodes did not come back after a reboot (checkpoints/repair/replacement.py).
4. `try_resizes`: pending resizes, in the kubelet's order (policies/resize/).
5. `place`: unplaced pods, which a kubelet runs although their allocation did not fit.
6. `admit_new`: desired pods that are not admitted yet (policies/admission/).

Pins (pin_changes.py) and host queues (`pinfold.parts.teams.rules`) take part through the hooks in handlers.py. If a
hook fails, only the pods of that handler wait (handler_errors.py).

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

| to change | edit |
| --- | --- |
| when a pod that is no longer listed is released | steps/known_pods.py, wanted_pods.py, completeness.py |
| when and in which order a rejected or unplaced pod is tried again | steps/admissions.py |
| what happens to a kubelet's pod that does not fit | beside_kubelet.py |
| whether a container waits for its CPUs before it starts | start_waits.py |
| how long a pod waits for its devices, and when it is misaligned with them | devices/ |
| the CPU tokens that guide the kubelet's choice of devices | tokens/ |
| which edits of a manifest are rejected | manifest_edits.py; for a pin, pin_changes.py |
| whose eviction timer runs | eviction_timers.py; explain/ decides on the eviction |
| which running pods are adopted without a state | adoption.py |
| the text of a Kubernetes Event | events.py, resize_events.py; explain/rules/findings.py for one about a lasting condition |
| what `pinfold replay` gets to know about a decision | decision_log/ |
"""

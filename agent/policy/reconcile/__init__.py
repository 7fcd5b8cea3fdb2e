"""All pods: from what is desired and observed to the next state.

Begin in decide.py: `decide` takes the state, an `Observation` (observation.py) and the pods that were refused last
time, and takes these steps (steps.py) in this order:

1. `follow_known`: pods that are here. Their source may have changed their sizes, ended them, or no longer list them.
2. `release_unknown`: CPUs that are held for a pod of which there is no record.
3. `try_resizes`: sizes that wait, in the kubelet's order (../resize).
4. `place`: pods that a kubelet runs and for which there was no room here.
5. `admit_new`: pods that are wanted and not here (../admission).

Room that one step makes is there for the next one: running pods come before waiting ones, and these before new ones.

Rules and their source:

* A grant ends with its pod, never with a container: it belongs to pod UID and container name, whatever instance runs.
* A grant ends only with proof that nothing of the pod runs. A source that cannot be read proves nothing, nor does one list
  without the pod: a kubelet that restarts serves `/pods` before it knows its pods (cmd/kubelet/app/server.go).
* The end of a pod frees its CPUs at once, without another event (kubernetes/kubernetes#107074).
* A kubelet's decision is a fact (beside_kubelet.py). A pod that does not fit here runs in the shared pool, `unplaced`,
  and is tried again.
* Resizes are tried in the order of KEP-1287: first those that increase nothing, then by priority.

Example: 8 CPUs, CPU 0 reserved. A kubelet lists the running pods a (2 CPUs), b (4) and c (3):

    a/app=1-2 b/app=3-6 shared=0,7         c is unplaced: one CPU is free, and it shares 0,7

Pod a ends, and the list has b and c:

    b/app=3-6 c/app=1-2,7 shared=0         released a, placed c

The other files: desired.py says which pods continue, completeness.py when a list proves that one is gone, steady.py which
can be skipped, devices.py which wait for a kubelet's devices, holding.py whose containers wait for CPUs, eviction.py which
may leave for another node; events.py and resize_events.py have the texts of Kubernetes Events.
"""

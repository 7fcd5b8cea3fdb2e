"""The topology manager: chooses the NUMA nodes for the CPUs, memory and devices of a container or a whole pod.

| step | file |
| --- | --- |
| each provider generates hints for its resource: devices, CPUs, memory, in this order | devices.py, providers.py |
| one hint per resource is chosen, and the hints are merged | merge.py, `merge` |
| the policy admits the result or rejects the pod | merge.py, options.py |
| the CPU and memory managers allocate on those NUMA nodes | ../cpumanager, ../memorymanager |

A hint is a set of NUMA nodes (a bitmask), and whether it is preferred. The preferred sets are the smallest that
could satisfy the request on an empty machine.

Rules and their sources (kubelet cm/topologymanager, KEP-693):

* A merged hint is the intersection of one hint of every resource. It is preferred if those hints are all preferred
  and identical.
* A preferred result wins. Otherwise the result has as many nodes as the resource that needs the most, if there is one.
* Among results of equal size, the lowest node ids win. With `prefer-closest-numa-nodes` (KEP-3545), the closest nodes win.
  `numa-allocation-strategy` (KEP-6007) decides before the ids do (scores.py).
  Unlike in the kubelet, a pod without devices prefers the nodes that the kubelet takes devices from last (devices.py).
* `best-effort` admits every result. `restricted` requires a preferred result, and `single-numa-node` requires a preferred
  result with one node. `none` skips the merge.
* Scope `container` merges for each container in turn, and scope `pod` once for the pod's total request.

Example: three NUMA nodes with 2, 4 and 4 free CPUs, and with 8, 8 and 1 GiB of free memory. A pod requests 5 CPUs and 8 GiB.

>>> from pinfold.model.cpuset import node_ids
>>> from pinfold.policies.topologymanager.hints import CapacityHints, Requirement
>>> from pinfold.policies.topologymanager.merge import merge
>>> from pinfold.policies.topologymanager.options import TopologyPolicy, TopologyPolicyName
>>> from pinfold.policies.topologymanager.providers import enumerate_hints
>>> cpus = CapacityHints(0b111, needs=(Requirement({0: 2, 1: 4, 2: 4}, 5),), preferred_size=2)
>>> memory = CapacityHints(0b111, needs=(Requirement({0: 8, 1: 8, 2: 1}, 8),), preferred_size=1)
>>> [node_ids(hint.affinity) for hint in enumerate_hints(cpus)]
[(0, 1), (0, 2), (1, 2), (0, 1, 2)]
>>> [node_ids(hint.affinity) for hint in enumerate_hints(memory)]
[(0,), (1,), (0, 1), (0, 2), (1, 2), (0, 1, 2)]

The CPUs prefer two nodes and the memory one, so no result is preferred. `best-effort` takes two nodes, `restricted` rejects:

>>> for name in (TopologyPolicyName.BEST_EFFORT, TopologyPolicyName.RESTRICTED):
...     merged = merge(0b111, {}, TopologyPolicy(name), [None, {"cpu": cpus}, {"memory": memory}])
...     print(name, node_ids(merged.best.affinity), merged.admit)
best-effort (0, 1) True
restricted (0, 1) False

Many NUMA nodes
---------------

n nodes have 2^n - 1 sets. The kubelet lists them all and combines every hint with every other, so by default it rejects
machines with more than 8 nodes; with 34 nodes there would be 17 billion hints for each resource. But capacity is monotonic:
if nodes 0 and 1 have enough, so do 0, 1 and 2. So `CapacityHints` (hints.py) describes all hints of a resource, its
*family*, by a rule: every set within `nodes` that has enough in total. The merge never lists them (search.py):

* Up to 8 nodes, the family becomes a table with one byte for each set (hint_tables.py), and whole tables are combined.
* On larger machines, the search determines which nodes can be excluded (packing.py). A node is missing from an intersection
  if one of the sets excludes it, and each family can exclude up to its surplus, its *slack*. So the nodes that are not in the
  result are bin-packed into the slacks. The work is bounded; a result that is not proven optimal has `exact` set to False.

In the example the CPUs have a slack of 10 - 5 = 5, and the memory 17 - 8 = 9. So node 2 alone is an intersection: the CPUs
exclude node 0 (2 of 5), and the memory node 1 (8 of 9). With a request of 12 GiB, the memory's slack is 5, so it needs node 1:

>>> from pinfold.policies.topologymanager.packing import Budget, Packing, Slack
>>> for request in (8, 12):
...     slacks = Slack((10 - 5,), {0: (2,), 1: (4,), 2: (4,)}), Slack((17 - request,), {0: (8,), 1: (8,), 2: (1,)})
...     print(request, Packing(0b111, slacks, Budget()).allows(0b100))
8 True
12 False
"""

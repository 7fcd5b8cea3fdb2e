"""The memory manager: allocates the memory and hugepages of NUMA nodes to containers.

Every NUMA node has a table for "memory" and one for each size of hugepages:

    total = systemReserved + hugepages + allocatable       (hugepages: only in the table of "memory")
    allocatable = reserved + free                          (reserved: allocated to containers)

An allocation is a block: a resource, a number of bytes, and the NUMA nodes that provide them together. The kernel
enforces only the nodes (`cpuset.mems`), not the bytes.

| step | file |
| --- | --- |
| start: reservedMemory must add up to what the node reserves | static.py, `reserve` |
| hints: which NUMA nodes could satisfy the request | ../topologymanager/providers.py |
| the merged hint, extended if its nodes have too little memory | placement.py, `allocate_memory` |
| record the block in each node's table, in id order | static.py, `place` |
| a resize | growth.py |
| the init containers' blocks after a resize, or once they have finished | init_blocks.py |
| recomputing the tables; each pod's bytes by node | tables.py |
| hugepages that are in use without an allocation | hugepages.py |
| the containers that may use all nodes, because their limits do not fit | overflow.py |
| their pods' marks | widened.py |
| whether a running pod can be confined now | confinement.py |
| allocated memory that a node cannot really provide | missing_memory.py |

Rules and their sources (kubelet cm/memorymanager/policy_static.go, KEP-1769):

* Only containers of Guaranteed pods get blocks. Policy `Static` works with any topology policy.
* A node serves either single-node blocks or the blocks of one group of nodes, until the last block is released.
* Later containers reuse the memory of a terminated init container, on the same nodes.
* If the merged hint has too little memory, it is extended to more nodes, but never from preferred to non-preferred.
* A decrease returns to the NUMA nodes of the initial allocation.

Example: two nodes with 8 GiB each, of which 1 GiB of node 0 is reserved. One pod has 4 GiB, the next one 10 GiB:

>>> from pinfold.topology.machine import Machine, RawCPU, discover
>>> from pinfold.policies.memorymanager.placement import allocate_memory
>>> from pinfold.policies.memorymanager.static import fresh_machine_state, reserve
>>> from pinfold.policies.topologymanager.hints import Hint
>>> cpus = discover(RawCPU(id=cpu, core=cpu, socket=cpu // 2, numa=cpu // 2) for cpu in range(4))
>>> manager = reserve(Machine(cpus, {0: {"memory": 8}, 1: {"memory": 8}}, {}), {0: {"memory": 1}}, {"memory": 1})
>>> tables = fresh_machine_state(manager)
>>> [block], tables = allocate_memory(tables, {"memory": 4}, Hint(0b01, preferred=True), {})
>>> block.size, bin(block.nodes), [tables[node].memory["memory"].free for node in (0, 1)]
(4, '0b1', [3, 8])

Nodes 0 and 1 have 11 GiB free together. But node 0 serves a single-node block, so it cannot join a group:

>>> allocate_memory(tables, {"memory": 10}, Hint(0b11, preferred=False), {})
Traceback (most recent call last):
pinfold.policies.rejection.MemoryAllocationError: Allocate failed due to [memorymanager] preferred hint \
violates NUMA node allocation, \
which is unexpected
"""

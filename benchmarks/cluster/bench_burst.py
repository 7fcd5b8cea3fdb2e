"""Pods that arrive in bursts, or right after a forced deletion, in the cluster of `bench_kubelet`.

A burst has one pinned pod and 19 shared ones. The agent's CPU time covers the burst and the deletion of its pods.
The kubelet and the runtime run in `system.slice`, and for the last rounds in the root cgroup.
"""

import random
from collections.abc import Iterator, Sequence

from benchmarks.cluster.bench_kubelet import BURST, Samples, compare, measure_in_both_roles
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Row, Target
from tests.e2e.timed_nodes import KUBELET, PINFOLD, TimedNode

SUCCESSION = "a start 1 s after a forced deletion"
_ROOT_BURST = "a burst with the daemons in the root cgroup"
_CPU_TIME = "the agent's CPU time for a burst"


def rows(scale: Scale) -> Iterator[Row]:
    samples = measure_in_both_roles(lambda nodes, samples: _measure(nodes, scale, samples))
    cpu_time = Figure.of(samples.pop((_CPU_TIME, PINFOLD)))
    yield from compare(samples)
    yield Row(_CPU_TIME, cpu_time, target=Target("at most 300 ms", "p50", 300))
    for role in (KUBELET, PINFOLD):
        took = samples[SUCCESSION, role]
        yield Row(f"{SUCCESSION}, {role}: {sum(each > 1000 for each in took)} of {len(took)} over 1 s", Figure.of(took))


def _measure(nodes: Sequence[TimedNode], scale: Scale, samples: Samples) -> None:
    order, shared_pods = random.Random(len(samples)), scale.pick(19, 1)
    (own,) = (each for each in nodes if each.role == PINFOLD)
    for node in nodes:
        node.fill(scale.pick(30, 2), run=True)
        node.time_start()  # a node's first pinned pod is slower
    # first, because the kubelet later removes the bursts' sandboxes, and delays some starts meanwhile
    for node in nodes:
        samples[SUCCESSION, node.role] += node.time_successions(scale.pick(10, 2))
    for _ in range(scale.pick(6, 1)):
        for node in order.sample(nodes, len(nodes)):
            node.wait_until_quiet()
            used = own.agent_cpu_ms()
            samples[BURST, node.role].append(node.time_start(shared_pods))
            if node is own:
                own.wait_until_quiet()
                samples[_CPU_TIME, PINFOLD].append(own.agent_cpu_ms() - used)
    for node in nodes:
        node.move_daemons_to_root_cgroup()
    for _ in range(scale.pick(6, 1)):
        for node in order.sample(nodes, len(nodes)):
            node.wait_until_quiet()
            samples[_ROOT_BURST, node.role].append(node.time_start(shared_pods))

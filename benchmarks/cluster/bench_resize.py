"""A pod grows from 500m to one exclusive CPU, on the workers of `bench_kubelet`. Needs root and `make packages`.

pinfold resizes the pod in place. The static kubelet rejects that resize, so it gets a replacement. Only the replacement's start
counts, and not the end of the old pod or a scheduler. The kubelet moves the neighbors in its next period, so its rounds begin at
evenly spread times of that period. Each time counts from the API request, and ends when the kernel's cpusets show the result.

The kubelet handles one update of a pod each second, so the resize of a new pod waits behind earlier updates. The agent's
annotations are such an update. They are written three seconds after the start, and the last rounds run without them.
"""

import math
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from benchmarks.cluster.bench_kubelet import running_cluster
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from tests.e2e.timed_nodes import KUBELET, PINFOLD, Growth, TimedNode, timed_nodes

_KUBELET_PERIOD_SECONDS = 10  # the default of cpuManagerReconcilePeriod
_SETTLED_SECONDS, _ANNOTATED_SECONDS, _NEW_SECONDS = 5, 3.5, 2  # from the container's start to its resize
_NO_ANNOTATIONS = {"config": {"reports": {"kubernetes": {"placementAnnotations": False, "status": False}}}}
_TARGET = Target("at most 100 ms", "p50", 100)


def rows(scale: Scale) -> Iterator[Row]:
    rounds = scale.pick(20, 1)
    with running_cluster() as cluster, timed_nodes(cluster, (KUBELET, PINFOLD)) as (static, own):
        for node in (static, own):
            node.fill(scale.pick(30, 2), run=True)
        if not static.is_growth_infeasible():
            raise WrongResultError("the static kubelet has not rejected the resize; compare with its resize instead")
        replaced = _time_replacements(static, scale.pick(10, 1))
        own.time_start()  # a node's first pinned pod is slower
        settled = _time_resizes(own, rounds, _SETTLED_SECONDS)
        new = _time_resizes(own, rounds, _NEW_SECONDS)
        annotated = _time_resizes(own, scale.pick(10, 1), _ANNOTATED_SECONDS)
        with _busy_host():
            loaded = _time_resizes(own, rounds, _NEW_SECONDS)
        cluster.upgrade(_NO_ANNOTATIONS)
        cluster.kubectl("-n", "kube-system", "rollout", "status", "daemonset/pinfold")
        own.node.wait_until_pinning()
        unannotated = _time_resizes(own, scale.pick(10, 1), _NEW_SECONDS)

    yield _compare(
        "until the pod has its CPU", [each.pinned for each in settled], KUBELET, [each.pinned for each in replaced]
    )
    yield _compare(
        "until its neighbors have left",
        [each.vacated for each in settled],
        KUBELET,
        [each.vacated for each in replaced],
    )
    yield _compare(
        f"a pod that is {_NEW_SECONDS} s old, until it has its CPU",
        [each.pinned for each in new],
        "without annotations",
        [each.pinned for each in unannotated],
    )
    yield Row(f"a pod that is {_ANNOTATED_SECONDS} s old", Figure.of([each.pinned for each in annotated]))
    for case, samples in (("settled pod", settled), ("new pod", new), ("new pod, busy host", loaded)):
        yield from _describe_agents_part(case, samples)


def _time_replacements(node: TimedNode, rounds: int) -> list[Growth]:
    node.time_replacement()  # a node's first pinned pod is slower, and the return of its CPU shows when a period begins
    samples = []
    for number in range(rounds):
        node.wait_for_whole_pool()
        time.sleep(_KUBELET_PERIOD_SECONDS * (number + 0.5) / rounds)
        samples.append(node.time_replacement())
    return samples


def _time_resizes(node: TimedNode, rounds: int, age_seconds: float) -> list[Growth]:
    samples = []
    for number in range(rounds):
        node.wait_for_whole_pool()
        time.sleep(number / rounds)  # the last round has ended at a fixed time of the kubelet's second
        samples.append(node.time_growth(age_seconds))
    return samples


@contextmanager
def _busy_host() -> Iterator[None]:
    """Run two busy processes for each CPU."""
    with ExitStack() as stack:
        for _ in range(2 * len(os.sched_getaffinity(0))):
            process = stack.enter_context(subprocess.Popen(["/bin/sh", "-c", "while :; do :; done"]))
            stack.callback(process.kill)
        yield


def _compare(what: str, own: Sequence[float], peer: str, peers: Sequence[float]) -> Row:
    return Row(what, Figure.of(own), reference=Reference(peer, Figure.of(peers)), compared="p50")


def _describe_agents_part(case: str, samples: Sequence[Growth]) -> Iterator[Row]:
    """The agent can be ahead of the runtime, because the kubelet reports a resize before it applies it. That counts as 0."""
    took = sorted(max(each.pinned - each.updated, 0.0) for each in samples)
    yield Row(f"from the runtime's update to the new cpuset, {case}", Figure.of(took))
    yield Row("  its p90", Figure.of([took[math.ceil(0.9 * len(took)) - 1]]), target=_TARGET)

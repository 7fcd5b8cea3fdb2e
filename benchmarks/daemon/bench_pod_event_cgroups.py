"""CPU time of one pod event with real cgroups, beside 30 and 250 running pods in the shared pool. Needs root.

A sample is the mean of a pod's three events: it is created, starts running, and is deleted. A pinned pod changes the shared
pool, so two of its events rewrite the cgroups of all other pods.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from statistics import fmean

import pytest

from benchmarks.daemon.bench_idle_cgroups import run_pod
from benchmarks.daemon.bench_pod_event import Node
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.soak.api_server import Pods, api_server
from tests.enforcement.cgroups.cgroup_parent import need_cpus, real_parent
from tests.harness.agents import running
from tests.harness.ports import reserve_port


@contextmanager
def _node_with(size: int) -> Iterator[Callable[[bool], float]]:
    """Yield a function that runs one more pod, pinned or not, and returns the mean cost of its events."""
    pods, port, numbers = Pods(), reserve_port(), count(2 * size, 2)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hierarchy, parent = stack.enter_context(real_parent(frozenset({"cpuset", "cpu", "cpuacct", "memory"})))
        need_cpus(2, hierarchy)
        for number in range(size):
            pods.put(run_pod(hierarchy, parent, number, stack, is_exclusive=False))
        stack.enter_context(api_server(pods, port))
        config = {
            "node": {"root": "/", "name": "n1", "kubeletRoot": str(folder / "kubelet"), "maxPods": 2 * size},
            "sources": {"manifests": None, "apiserver": {"url": f"http://127.0.0.1:{port}"}},
            "enforcement": {"backend": "cgroup", "parent": f"{parent}/pinfold", "kubeletCgroupRoot": f"/{parent}"},
        }
        node = Node(stack.enter_context(running(folder, **config)), pods)
        node.agent.until(lambda status: status["enforcement"]["applied"] >= size)

        def run_one(is_pinned: bool) -> float:
            with ExitStack() as processes:
                listed = run_pod(hierarchy, parent, next(numbers), processes, is_exclusive=is_pinned)
                versions = ({**listed, "status": {"phase": "Pending"}}, listed)
                costs = [node.cost(lambda each=each: pods.put(each), saves=True) for each in versions]  # type: ignore[misc]
            uid = listed["metadata"]["uid"]
            hierarchy.remove(parent / ("kubepods" if is_pinned else "kubepods/besteffort") / f"pod{uid}")
            return fmean([*costs, node.cost(lambda: pods.remove(uid), saves=True)])

        yield run_one


def rows(scale: Scale) -> Iterator[Row]:
    small, large = scale.pick((30, 250), (2, 4))
    try:
        with _node_with(small) as on_small, _node_with(large) as on_large:
            for what, is_pinned in (("shared", False), ("pinned", True)):
                rounds = [(on_small(is_pinned), on_large(is_pinned)) for _ in range(scale.pick(9, 1))]
                baseline, measured = (Figure.of(each) for each in zip(*rounds, strict=True))
                reference = Reference(f"{small} pods, {baseline.least:.1f} to {baseline.most:.1f} ms", baseline)
                twice = Target("at most twice that", "p50", 2 * baseline.p50)
                target = Target("at most 100 ms", "p50", 100) if is_pinned else twice
                yield Row(
                    f"event of a {what} pod, {large} pods", measured, reference=reference, target=target, compared="p50"
                )
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason

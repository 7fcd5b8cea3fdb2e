"""`kubectl pinfold wait` on a scripted watch: when it gives up, and how much work an update causes."""

import sys
from dataclasses import dataclass
from itertools import count
from math import inf

import pytest

from pinfold.tools.kubectl import waiting
from pinfold.tools.kubectl.rules.pinned_size import KUBELET_ANSWER_SECONDS
from pinfold.tools.kubectl.waiting import PodWaiter
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.occupancy.cluster.agents import Worker, small

PINNED = Worker(small(), named("db", guaranteed("2"))).running_pod("db")
STARTING = PINNED | {"metadata": PINNED["metadata"] | {"annotations": {}}}
FINISHED = PINNED | {"status": {"phase": "Succeeded"}}
INFEASIBLE = PINNED | {
    "status": {"conditions": [{"type": "PodResizePending", "status": "True", "reason": "Infeasible"}]}
}


def copy(name, pod):
    return pod | {"metadata": pod["metadata"] | {"name": name}}


@dataclass
class Cluster:
    """Stands for kubectl and for the clock. Each list is followed by the same watch, whose events are `step_seconds` apart."""

    lists: list[list[dict]]
    events: list[dict]
    step_seconds: float = 0.0
    now: float = 0.0

    def list_with_version(self, selections):
        return self.lists.pop(0), "1"

    def watch(self, selection, version, count_seconds_left):
        for pod in self.events:
            self.now += self.step_seconds
            yield False, pod

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


@pytest.fixture
def wait(monkeypatch):
    def run(cluster, names=()):
        monkeypatch.setattr(waiting, "time", cluster)
        choice = {"names": frozenset(names), "selector": "" if names else "app=db"}
        return PodWaiter(kubectl=cluster, namespace="default", needs_cpus=True, deadline=inf, **choice).wait()

    return run


@pytest.mark.parametrize("first", [STARTING, INFEASIBLE], ids=["starting", "with limited patience"])
@pytest.mark.parametrize("by_name", [False, True], ids=["selector", "names"])
def test_work_for_an_update_does_not_depend_on_the_number_of_pods(wait, first, by_name):
    def count_lines(size):
        names, lines, previous = [f"db-{number}" for number in range(size)], count(), sys.gettrace()
        cluster = Cluster([[copy(name, first) for name in names]], [copy(name, PINNED) for name in names])

        def trace(*_):
            next(lines)
            return trace

        sys.settrace(trace)
        try:
            obstacles = wait(cluster, names * by_name)
        finally:
            sys.settrace(previous)
        assert obstacles == dict.fromkeys(names)
        return next(lines)

    count_lines(1)  # the lazy imports
    assert count_lines(160) < 8.1 * count_lines(20)


@pytest.mark.parametrize(
    ("events", "seconds"),
    [
        pytest.param([INFEASIBLE] * 9, KUBELET_ANSWER_SECONDS, id="the same obstacle"),
        pytest.param([STARTING] + [INFEASIBLE] * 9, 2 + KUBELET_ANSWER_SECONDS, id="it returns"),
        pytest.param([STARTING] * 9 + [PINNED], 10, id="it ends"),
    ],
)
def test_patience_runs_from_when_an_obstacle_appears_and_ends_with_it(wait, events, seconds):
    cluster = Cluster([[INFEASIBLE]], events, step_seconds=1)
    wait(cluster)
    assert cluster.now == seconds


def test_patience_does_not_start_again_with_each_list(wait):
    cluster = Cluster([[INFEASIBLE]] * 20, [])
    assert "Infeasible" in wait(cluster)["db"].reason
    assert cluster.now == KUBELET_ANSWER_SECONDS


def test_pod_that_a_later_list_lacks_is_not_waited_for(wait):
    assert wait(Cluster([[copy("old", INFEASIBLE), PINNED], [PINNED]], [])) == {"db": None}


def test_finished_pod_counts_only_if_it_is_named(wait):
    lists, events = [[copy("job", STARTING), PINNED]], [copy("job", FINISHED)]
    assert wait(Cluster([*lists], events)) == {"db": None}
    assert wait(Cluster(lists, events), ["job"])["job"].reason == "the pod has finished"

"""Another program competes for an annotation. The writer has a real pod watch, and a clock that the test moves."""

from contextlib import ExitStack
from dataclasses import replace

import pytest

from pinfold.occupancy.delivery.options import WriterOptions
from pinfold.occupancy.formats.report import OBSERVED
from pinfold.pods.sources.apiserver import APIServerSource
from pinfold.support.kube.access import ConnectionSettings
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.harness.waiting import wait_until
from tests.occupancy.cluster.agents import Worker, small
from tests.occupancy.delivery.report_cluster import RunningWriter, started
from tests.occupancy.delivery.resizing_cluster import ResizingCluster
from tests.support.kube.servers import served

PODS = ("cache", "db")
LAG_SECONDS = 10  # the writer compares what the watch has shown after at most this time


class ContestedCluster(ResizingCluster):
    """Every change of an annotation is a watch event with managed fields. Another program restores the values in `rival`."""

    def __init__(self):
        super().__init__()
        self.rival = {}

    @property
    def event_count(self):
        return len(self._events)

    def change(self, name, value):
        with self._changed:
            self.overwrite(name, value)
            if value is None:
                self.pods[name]["managers"] = []
                del self.pods[name]["annotations"][OBSERVED]
            self._announce_metadata(name)

    def _patch_pod(self, name, body):
        with self._changed:
            answer = super()._patch_pod(name, body)
            self.pods[name]["managers"] = []
            self._announce_metadata(name)
            if name in self.rival:
                self.change(name, self.rival[name])
        return answer

    def _announce_metadata(self, name):
        stored = self.pods[name]
        metadata = {"annotations": dict(stored["annotations"]), "managedFields": stored["managers"]}
        self.objects[name] = {**self.objects[name], "metadata": self.objects[name]["metadata"] | metadata}
        self._announce("MODIFIED", self.objects[name])


class Contest:
    def __init__(self, stack, **options):
        self.cluster = ContestedCluster()
        self.node = Worker(small(), *(named(name, guaranteed("1")) for name in PODS), name="n1")
        self.watched = 0
        for name in PODS:
            self.cluster.put(name, "1")
        self.cluster.url = stack.enter_context(served(self.cluster.serve)).url
        stack.callback(self.cluster.close)
        self.writer = RunningWriter(self.cluster, WriterOptions(topology=False, pods_per_second=1e6, **options), print)
        stack.enter_context(started(self.writer.writer))
        feed = APIServerSource(ConnectionSettings(self.cluster.url), "n1").feed
        feed.on_pod = self._show_pod
        feed.start(lambda: None)
        stack.callback(feed.stop)
        wait_until(lambda: feed.view().synced)
        self.let_pass(2 * LAG_SECONDS)
        self.right = {name: self.cluster.placement(name) for name in PODS}

    def _show_pod(self, pod, is_deleted):
        self.writer.writer.observe_pod(pod, is_deleted)
        self.watched += 1

    def let_pass(self, seconds):
        """Let time pass, and return the number of patches in it."""
        before = self.cluster.writes()
        for _ in range(0, seconds, LAG_SECONDS):
            wait_until(lambda: self.watched == self.cluster.event_count)
            self.writer.past += LAG_SECONDS
            self.writer.write(replace(self.node.reports[-1]))
        return self.cluster.writes() - before

    def compete(self, value, *names):
        for name in names:
            self.cluster.rival[name] = value
            self.cluster.change(name, value)

    @property
    def problem(self):
        return str(self.writer.obstacles[-1] or "")


@pytest.fixture
def start():
    with ExitStack() as stack:
        yield lambda **options: Contest(stack, **options)


@pytest.mark.parametrize(
    ("value", "rival", "force"),
    [("[]", "kai-exporter", False), (None, "another program", False), ("[]", "kai-exporter", True)],
)
def test_conflict_is_reported_once_for_all_pods_and_slows_down_until_it_ends(start, value, rival, force):
    contest = start(force=force)
    contest.compete(value, *PODS)
    assert (contest.let_pass(LAG_SECONDS), contest.problem) == (len(PODS), "")
    contest.let_pass(LAG_SECONDS)
    assert contest.problem.startswith(f"pod default/cache and 1 other pod: annotation {OBSERVED} ")
    assert contest.problem.endswith(f"is also written by {rival}")
    contest.let_pass(600)
    assert len(PODS) <= contest.let_pass(600) <= 4 * len(PODS)
    assert len(contest.writer.errors) == 1

    contest.cluster.rival.clear()
    contest.let_pass(320)
    assert {name: contest.cluster.placement(name) for name in PODS} == contest.right
    assert (contest.let_pass(600), contest.problem) == (0, "")


def test_backoff_delays_neither_a_new_value_nor_the_correction_of_another_pod(start):
    contest = start()
    contest.compete("[]", "db")
    contest.let_pass(400)
    wait_until(lambda: contest.let_pass(LAG_SECONDS))  # the next correction is now minutes away
    contest.cluster.rival.clear()
    contest.cluster.change("cache", "[]")
    assert contest.let_pass(LAG_SECONDS) == 1
    assert (contest.cluster.placement("cache"), contest.cluster.placement("db")) == (contest.right["cache"], "[]")

    contest.node.run(named("db", guaranteed("2")))
    contest.writer.write(contest.node.reports[-1])
    assert '"cpu":"2"' in contest.cluster.placement("db")


def test_program_that_writes_ever_new_values_does_not_postpone_the_correction(start):
    contest, patches = start(), 0
    for number in range(12):
        contest.cluster.change("db", str(number))
        patches += contest.let_pass(LAG_SECONDS)
    assert 3 <= patches <= 5


def test_changes_that_are_far_apart_are_no_conflict(start):
    contest = start()
    for _ in range(2):
        contest.cluster.change("db", "[]")
        assert contest.let_pass(LAG_SECONDS) == 1
        contest.let_pass(600)
    assert (contest.writer.errors, contest.problem) == ([], "")


def test_conflict_ends_with_its_pod(start):
    contest = start()
    contest.compete("[]", "db")
    contest.let_pass(2 * LAG_SECONDS)
    assert contest.problem.startswith("pod default/db: ")
    report = contest.node.reports[-1]
    contest.writer.write(replace(report, pods={"cache": report.pods["cache"]}))
    assert contest.problem == ""

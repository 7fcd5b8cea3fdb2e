"""Tests that after a lost ledger or a failover, resizes in progress are reserved again and no quota is admitted twice."""

from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.pod import Pod
from pinfold.parts.queues.accounting.accountant import Accountant
from pinfold.parts.queues.accounting.known_objects import PodChanges
from pinfold.parts.queues.accounting.ledger_watch import CATCH_UP_SECONDS
from pinfold.parts.queues.accounting.node_report import NodeReport
from pinfold.parts.queues.accounting.resize_check import Unready, decide
from pinfold.parts.queues.accounting.sources import Taken
from pinfold.parts.queues.rules.charge import NANO
from pinfold.parts.queues.rules.resize_admission import ResizeReason
from pinfold.parts.queues.values import ClusterNode
from tests.parts.queues.accounting.accountants import CORES, EPOCH, NODES, accountant, full, objects, reported, resize
from tests.parts.queues.pods import pod

ROOM = 10  # cores of the queue `leaf`


def api_server_pod(uid: str, cores: int, node: str = "n0") -> Pod:
    return replace(pod({"cpu": str(cores)}), uid=uid, name=uid, node_name=node)


def as_pod_changes(*pods: Pod) -> PodChanges:
    return {pod.uid: pod for pod in pods}


def list_pods(found: Accountant, now: float, changes: PodChanges) -> None:
    """Change the pods in the objects, as editing a file does. Watched pods are charged in full and need no rebuild."""
    pods = {each.uid: each for each in found.known.objects.pods} | dict(changes)
    found.take_objects(replace(found.known.objects, pods=tuple(filter(None, pods.values()))), now)


def restarted_accountant(*pods: Pod, reports: tuple[NodeReport, ...] = ()) -> Accountant:
    """Return a restarted accountant that has lost its ledger. Pods arrive with the objects, and reports afterwards."""
    found = accountant(ledger=True)
    found.rebuild_ledger(0)
    list_pods(found, 0, as_pod_changes(*pods))
    for report in reports:
        assert found.take_report(report, 1) is Taken.APPLIED
    return found


def reserved(found: Accountant) -> dict[str, int]:
    return {uid: each.held.cpu_millis for uid, each in found.ledger.reservations.items()}


def test_rebuild_reserves_difference_between_requested_and_reported_size() -> None:
    found = restarted_accountant(
        api_server_pod("u0", 6), api_server_pod("u1", 3), reports=(full("n0", 1, u0=reported(4), u1=reported(3)),)
    )
    assert reserved(found) == {"u0": 2000}
    assert resize(found, "u1", 3, 4) == (ResizeReason.FITS, None)
    assert resize(found, "u1", 4, 6)[0] is ResizeReason.REJECTED
    found.take_report(full("n0", 2, u0=reported(6), u1=reported(4)), 2)
    assert not found.ledger.reservations


def test_rebuild_uses_node_reports_that_arrived_before_pod_list() -> None:
    found = accountant(ledger=True)
    found.rebuild_ledger(0)
    found.take_report(full("n0", 1, u0=reported(4)), 0)
    list_pods(found, 1, as_pod_changes(api_server_pod("u0", 6)))
    assert reserved(found) == {"u0": 2000}


def test_late_first_node_report_still_restores_reservations() -> None:
    found = restarted_accountant(api_server_pod("u0", 6), api_server_pod("u1", 1, "n1"))
    assert not found.ledger.reservations, "without a report the API server's pods count in full"
    found.take_report(full("n0", 1, u0=reported(4)), CATCH_UP_SECONDS * 5)
    assert reserved(found) == {"u0": 2000}


def test_rebuild_reserves_full_request_of_unreported_pod() -> None:
    found = restarted_accountant(api_server_pod("u0", 6), reports=(full("n0", 1),))
    assert reserved(found) == {"u0": 6000}
    list_pods(found, 2, as_pod_changes(replace(api_server_pod("u0", 6), priority=7)))
    assert reserved(found) == {"u0": 6000}, "another pod event does not release the reservation"
    list_pods(found, 3, {"u0": None})
    assert not found.ledger.reservations


def test_upsize_stored_after_rebuild_is_still_reserved() -> None:
    found = restarted_accountant(api_server_pod("u0", 4), reports=(full("n0", 1, u0=reported(4)),))
    list_pods(found, 5, as_pod_changes(api_server_pod("u0", 6)))
    assert reserved(found) == {"u0": 2000}


def test_resize_checks_resume_after_reservation_ttl_if_pods_are_not_watched() -> None:
    found = accountant(ledger=True, taken=objects(nodes=NODES[:1]))
    found.take_report(full("n0", 1, u0=reported(4)), 0)
    assert not found.rebuild_ledger(0)
    assert resize(found, "u0", 4, 5, now=599)[1] is Unready.LEDGER_LOST
    assert resize(found, "u0", 4, 5, now=600)[1] is None


def test_listing_pods_completes_pending_rebuild() -> None:
    found = accountant(ledger=True, taken=objects(nodes=NODES[:1]))
    found.take_report(full("n0", 1, u0=reported(4), u1=reported(1)), 0)
    found.rebuild_ledger(0)
    list_pods(found, 1, as_pod_changes(api_server_pod("u0", 8), api_server_pod("u1", 1)))
    assert resize(found, "u1", 1, 3, now=1) == (ResizeReason.REJECTED, None)
    assert resize(found, "u1", 1, 2, now=1) == (ResizeReason.FITS, None)


def test_reservations_survive_reacquiring_the_lease() -> None:
    found = restarted_accountant(
        api_server_pod("u0", 4), api_server_pod("u1", 2), reports=(full("n0", 1, u0=reported(4), u1=reported(2)),)
    )
    assert resize(found, "u0", 4, 6)[0] is ResizeReason.FITS
    list_pods(found, 2, as_pod_changes(api_server_pod("u1", 3)))
    assert found.rebuild_ledger(3)
    assert reserved(found) == {"u0": 2000, "u1": 1000}


class SimulatedCluster:
    """The pod sizes of one node as admitted by the accountant, stored by the API server and reported by the agent."""

    def __init__(self, chance: Random, pods: int) -> None:
        self.chance = chance
        self.spec = {f"u{number}": 1 for number in range(pods)}
        self.shown = dict(self.spec)
        self.generation = 0
        self.now = 0.0
        self.accountant = self.start()

    def start(self) -> Accountant:
        """Start a new accountant without a ledger. Either the pods or the report can arrive first."""
        found = accountant(ledger=True, taken=objects(nodes=(ClusterNode("n0", CORES),)))
        found.rebuild_ledger(self.now)
        reported_first = self.chance.random() < 0.5
        if reported_first:
            self.push(found)
        list_pods(found, self.now, self.pods())
        if not reported_first:
            self.push(found)
        return found

    def pods(self) -> PodChanges:
        return as_pod_changes(*(api_server_pod(uid, cores) for uid, cores in self.spec.items()))

    def push(self, found: Accountant) -> None:
        self.generation += 1
        pods = {uid: reported(cores, uid) for uid, cores in self.shown.items()}
        found.take_report(NodeReport("n0", (EPOCH, self.generation), pods=pods, allocatable=CORES), self.now)

    def step(self) -> None:
        self.now += 1
        uid = self.chance.choice(list(self.spec))
        match self.chance.randrange(6):
            case 0 | 1:
                more = self.spec[uid] + self.chance.randrange(1, 4)
                old, new = api_server_pod(uid, self.spec[uid]), api_server_pod(uid, more)
                answer, unready, self.accountant.ledger = decide(self.accountant, old, new, self.now)
                assert unready is None
                if answer.allowed:
                    self.spec[uid] = more  # stored immediately, but watchers may see it much later
            case 2:
                self.shown[uid] = self.spec[uid]
                self.push(self.accountant)
            case 3:
                list_pods(self.accountant, self.now, as_pod_changes(api_server_pod(uid, self.spec[uid])))
            case 4:
                self.accountant = self.start()
            case _:
                assert self.accountant.rebuild_ledger(self.now)


@given(st.integers(0, 2**32), st.integers(1, 6), st.integers(1, 60))
def test_repeated_ledger_loss_never_exceeds_the_limit(seed: int, pods: int, steps: int) -> None:
    world = SimulatedCluster(Random(seed), pods)
    for _ in range(steps):
        world.step()
        assert sum(world.spec.values()) <= ROOM
    world.shown = dict(world.spec)
    world.push(world.accountant)
    list_pods(world.accountant, world.now, world.pods())
    assert not world.accountant.ledger.reservations
    assert world.accountant.accounting.totals.of("leaf").allocated.cpu == sum(world.spec.values()) * NANO


@pytest.mark.parametrize("rebuilds", [True, False])
def test_limit_is_exceeded_without_ledger_rebuild(rebuilds: bool) -> None:
    """This control shows that the previous test would fail without the rebuild."""
    found = accountant(ledger=True, taken=objects(nodes=(ClusterNode("n0", CORES),)))
    if rebuilds:
        found.rebuild_ledger(0)
    found.take_report(full("n0", 1, u0=reported(4), u1=reported(4)), 0)
    list_pods(found, 1, as_pod_changes(api_server_pod("u0", 6), api_server_pod("u1", 4)))
    assert (resize(found, "u1", 4, 5)[0] is ResizeReason.REJECTED) == rebuilds

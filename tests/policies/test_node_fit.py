"""Tests of node fit, the admission check against the node's allocatable resources."""

import random
from dataclasses import replace

import pytest

from pinfold.model.pod import Pod
from pinfold.model.state import EMPTY_STATE, PodPhase, PodRecord
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.grants import fresh
from pinfold.policies.node_fit import NodeCapacity, OutOfResource, PodAmounts, in_words
from tests.harness.nodes import named, node
from tests.harness.pods import amounts, app, guaranteed, init, sized
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.policies.node_fit import check_fit_beside

ROOM = NodeCapacity(
    amounts("cpu=8 memory=16Gi pods=3"),
    amounts("cpu=7500m memory=15Gi hugepages-2Mi=64Mi ephemeral-storage=1Gi pods=3"),
)


@pytest.mark.parametrize(
    ("running", "pod", "reason", "numbers"),
    [
        pytest.param([], named("p", guaranteed("7500m")), None, None, id="exactly full"),
        pytest.param([], named("p", guaranteed("8")), "OutOfcpu", (8000, 0, 7500), id="cpu in millicores"),
        pytest.param(
            [named("a", guaranteed("7"))],
            named("p", app("cpu=501m")),
            "OutOfcpu",
            (501, 7000, 7500),
            id="beside others",
        ),
        pytest.param(
            [named("a", guaranteed("1", "10Gi"))],
            named("p", app("memory=6Gi")),
            "OutOfmemory",
            (6 * 2**30, 10 * 2**30, 15 * 2**30),
            id="memory in bytes",
        ),
        pytest.param(
            [],
            named("p", app("hugepages-2Mi=128Mi")),
            "OutOfhugepages-2Mi",
            (128 * 2**20, 0, 64 * 2**20),
            id="hugepages",
        ),
        pytest.param([], named("p", app("example.com/nic=1")), "OutOfexample.com/nic", (1, 0, 0), id="unknown devices"),
        pytest.param(
            [],
            named("p", app("management.workload.openshift.io/cores=200")),
            None,
            None,
            id="reserved CPUs of OpenShift's platform",
        ),
        pytest.param([], named("p", app("example.com/nic=0")), None, None, id="zero request for an unknown device"),
        pytest.param([], named("p", app("ephemeral-storage=9Gi")), None, None, id="ephemeral storage is not checked"),
        pytest.param(
            [named("a", guaranteed("8"))],
            named("p", app("cpu=0 memory=1Gi")),
            None,
            None,
            id="zero request for an overcommitted resource",
        ),
        pytest.param([named(uid) for uid in "ab"], named("p"), None, None, id="exactly the pod limit"),
        pytest.param([named(uid) for uid in "abc"], named("p"), "OutOfpods", (1, 3, 3), id="pods"),
        pytest.param(
            [],
            named("p", init("cpu=7"), init("cpu=6"), app("cpu=2")),
            None,
            None,
            id="init containers run one after the other",
        ),
        pytest.param(
            [],
            named("p", app("cpu=1"), resources=sized("cpu=8", "cpu=8")),
            "OutOfcpu",
            (8000, 0, 7500),
            id="the pod-level request counts",
        ),
    ],
)
def test_pod_is_rejected_if_requests_exceed_allocatable_resources(
    running: list[Pod], pod: Pod, reason: str | None, numbers: tuple[int, int, int] | None
) -> None:
    if reason is None:
        check_fit_beside(ROOM, running, pod)
        return
    with pytest.raises(OutOfResource) as caught:
        check_fit_beside(ROOM, running, pod)
    assert caught.value.reason == reason
    assert numbers is not None
    requested, used, capacity = numbers
    assert str(caught.value) == (
        f"Node didn't have enough resource: {reason.removeprefix('OutOf')}, requested: {requested}, used: {used}, "
        f"capacity: {capacity}"
    )
    assert "request less, or delete other pods" in caught.value.hint or "device plugins" in caught.value.hint
    assert (caught.value.resource, caught.value.lacking) == (
        reason.removeprefix("OutOf"),
        requested + used - capacity,
    )


def test_admission_does_not_count_a_pod_twice() -> None:
    managers, pod = node(regular(8)), named("p", app("cpu=7"))
    state = replace(EMPTY_STATE, grants=fresh(managers), pods={"p": PodRecord(pod)})
    assert admit_pod(snapshot_of(managers, ROOM, state), pod).admitted
    assert admit_pod(snapshot_of(managers, ROOM, state), named("q", app("cpu=7"))).reason == "OutOfcpu"


def test_cached_requests_are_recomputed_when_pod_changes() -> None:
    cache = PodAmounts()
    new = named("p", guaranteed("1"))
    for size, fits in (("7", False), ("6", True), ("7", False)):
        running = [named("a", guaranteed(size)), named("b")]
        if fits:
            check_fit_beside(ROOM, running, new, cache)
        else:
            with pytest.raises(OutOfResource, match="requested: 1000, used: 7000"):
                check_fit_beside(ROOM, running, new, cache)


def test_cached_usage_is_updated_when_pods_are_added_or_removed() -> None:
    cache = PodAmounts()
    new = named("p", guaranteed("1"))
    first, second = named("a", guaranteed("4")), named("b", guaranteed("3"))
    check_fit_beside(ROOM, [first], new, cache)
    with pytest.raises(OutOfResource, match="used: 7000"):
        check_fit_beside(ROOM, [first, second], new, cache)
    check_fit_beside(ROOM, [second], new, cache)
    with pytest.raises(OutOfResource, match="used: 7000"):
        check_fit_beside(ROOM, [first, second], named("q", app("cpu=501m")), cache)


@pytest.mark.parametrize("seed", range(3))
def test_total_equals_the_sum_of_the_pods_after_any_changes(seed: int) -> None:
    chance, amounts = random.Random(seed), PodAmounts()
    pods, earlier, millicores = {}, [{}], {}
    for number in range(300):
        before, uid = pods, chance.choice("abcdef")
        step = chance.choice(["put", "put", "terminate", "remove", "return"])
        if step == "put":
            pods = {**before, uid: PodRecord(named(uid, app(f"cpu={number + 1}m")))}
            millicores[id(pods[uid].pod)] = number + 1
            if uid not in before:
                amounts.add(before, pods, pods[uid])
        elif step == "terminate" and uid in before:
            pods = {**before, uid: replace(before[uid], phase=PodPhase.TERMINATING)}
        elif step == "remove":
            pods = {other: record for other, record in before.items() if other != uid}
        else:  # as a trial does
            pods = chance.choice(earlier)
        earlier.append(pods)
        if chance.random() < 0.3:  # a kubelet's pod needs only the census
            amounts.census(pods)
        else:
            total = amounts.sum_requests(pods, lambda record: record.pod)
            assert total["cpu"] == sum(millicores[id(record.pod)] for record in pods.values())
            total.clear()  # the caller owns the result


def test_fit_check_uses_current_size_of_running_pods() -> None:
    cache = PodAmounts()
    coming = named("p", app("cpu=1"))
    small, large = named("a", guaranteed("1")), named("a", guaranteed("7"))
    check_fit_beside(ROOM, [small], coming, cache)
    with pytest.raises(OutOfResource):
        check_fit_beside(ROOM, [large], coming, cache)
    check_fit_beside(ROOM, [small], coming, cache)


@pytest.mark.parametrize(
    ("resource", "size", "text"),
    [
        ("cpu", 2, "2 CPUs"),
        ("cpu", 1, "1 CPU"),
        ("cpu", 0.5, "0.5 CPUs"),
        ("memory", 3 << 30, "3 GiB of memory"),
        ("memory", 1500 << 20, "1.5 GiB of memory"),
        ("hugepages-2Mi", 64 << 20, "64 MiB of hugepages-2Mi"),
        ("memory", 7, "7 bytes of memory"),
        ("example.com/nic", 2, "2 example.com/nic"),
    ],
)
def test_amounts_are_formatted_with_units(resource: str, size: float, text: str) -> None:
    assert in_words(resource, size) == text

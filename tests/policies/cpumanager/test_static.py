"""Tests of the static CPU policy: reserved CPUs, integer requests, and where CPUs are allocated from."""

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import ContainerKind, most_at_once
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs, PickOptions
from pinfold.policies.cpumanager.options import StaticOptions
from pinfold.policies.cpumanager.static import (
    CPUManager,
    CPUReservationError,
    affine_cpus,
    allocate,
    check_physical_cpus,
    check_whole_cores,
    exclusive_cpus,
    pick_options,
    reserve,
    reusable_after,
)
from pinfold.policies.rejection import SMTAlignmentError
from pinfold.topology.machine import CPUTopology
from tests.harness.pods import app
from tests.policies.cpu_machines import drawn, regular

SMT = drawn("0+4 1+5 |; 2+6 3+7")
HYBRID = drawn("0+1 2+3 4 5")
NODES_IN_SOCKETS = drawn("0 1 | 2 3 |; 4 5 | 6 7")
PLAIN = StaticOptions()
WHOLE = StaticOptions(full_pcpus_only=True)
APP, INIT, SIDECAR = ContainerKind.APP, ContainerKind.INIT, ContainerKind.SIDECAR


def manager(topology: CPUTopology = SMT, options: StaticOptions = PLAIN, reserved: str = "0") -> CPUManager:
    explicit = CPUSet.parse(reserved)
    return reserve(topology, options, explicit, len(explicit))


@pytest.mark.parametrize(
    ("topology", "options", "expected"),
    [
        pytest.param(SMT, PLAIN, PickOptions(), id="packed, CPU by CPU"),
        pytest.param(SMT, WHOLE, PickOptions(cpu_group_size=2), id="whole cores stay together"),
        pytest.param(drawn("0 1"), WHOLE, PickOptions(cpu_group_size=1), id="cores of one thread"),
        pytest.param(
            SMT,
            StaticOptions(distribute_across_numa=True),
            PickOptions(distribute_across_numa=True),
            id="over NUMA nodes",
        ),
        pytest.param(
            SMT, StaticOptions(distribute_across_cores=True), PickOptions(distribute_across_cores=True), id="over cores"
        ),
        pytest.param(SMT, StaticOptions(prefer_uncore=True), PickOptions(prefer_uncore=True), id="by uncore cache"),
    ],
)
def test_policy_options_map_to_selection_options(
    topology: CPUTopology, options: StaticOptions, expected: PickOptions
) -> None:
    assert pick_options(topology, options) == expected
    assert CPUManager(topology, options, CPUSet(), CPUSet()).pick == expected


@pytest.mark.parametrize(
    ("options", "explicit", "count", "reserved", "physical"),
    [
        pytest.param(PLAIN, "0", 1, "0", "0,4", id="explicit: with its sibling"),
        pytest.param(PLAIN, "3,6", 2, "3,6", "2-3,6-7", id="explicit: from two cores"),
        pytest.param(PLAIN, "", 2, "0,4", "0,4", id="picked: a core"),
        pytest.param(PLAIN, "", 3, "0-1,4", "0-1,4-5", id="picked: a core and a half"),
        pytest.param(PLAIN, "", 0, "", "", id="none"),
        pytest.param(PLAIN, "", 8, "0-7", "0-7", id="picked: everything"),
        pytest.param(
            StaticOptions(full_pcpus_only=True, distribute_across_numa=True), "", 6, "0-2,4-6", "0-2,4-6",
            id="picked in whole cores, as the options say",
        ),
        pytest.param(StaticOptions(distribute_across_cores=True), "", 3, "0-1,4", "0-1,4-5", id="picked thread by thread"),
    ],
)  # fmt: skip
def test_cpus_can_be_reserved_by_list_or_by_count(
    options: StaticOptions, explicit: str, count: int, reserved: str, physical: str
) -> None:
    made = reserve(SMT, options, CPUSet.parse(explicit), count)
    assert (str(made.reserved), str(made.reserved_physical)) == (reserved, physical)


@pytest.mark.parametrize(
    ("explicit", "count", "why"),
    [
        ("0-1", 3, "unable to reserve the required amount of CPUs (size of 0-1 did not equal 3)"),
        ("", 9, "unable to reserve the required amount of CPUs (size of  did not equal 9)"),
        ("0,9", 2, "unable to build the reserved physical CPUs from the reserved set: unknown CPU ID: 9"),
    ],
)
def test_invalid_reservation_is_rejected_with_kubelet_message(explicit: str, count: int, why: str) -> None:
    with pytest.raises(CPUReservationError) as refusal:
        reserve(SMT, PLAIN, CPUSet.parse(explicit), count)
    assert str(refusal.value) == f"[cpumanager] {why}"
    assert "reservedSystemCPUs" in refusal.value.hint


def test_strict_reservation_excludes_reserved_cpus_from_managed_set() -> None:
    relaxed, strict = manager(), manager(options=StaticOptions(strict_reservation=True))
    assert (str(relaxed.allocatable), str(relaxed.managed)) == ("1-7", "0-7")
    assert (str(strict.allocatable), str(strict.managed)) == ("1-7", "1-7")
    assert (manager().uneven_cores, manager(HYBRID).uneven_cores) == (False, True)


@pytest.mark.parametrize(
    ("cpu", "count"),
    [("", 0), ("0", 0), ("1", 1), ("1000m", 1), ("3", 3), ("1500m", 0), ("100m", 0), ("2.0", 2)],
)
def test_only_integer_cpu_requests_get_exclusive_cpus(cpu: str, count: int) -> None:
    assert exclusive_cpus(app(f"cpu={cpu}" if cpu else "memory=1Gi")) == count


def test_cpu_request_is_rounded_up_to_millicores_before_integer_check() -> None:
    assert exclusive_cpus(app("cpu=1999999999n")) == 2  # 2000 millicores, rounded up, are two CPUs


@pytest.mark.parametrize(
    ("counts", "most"),
    [
        ([], 0),
        ([(APP, 2), (APP, 3)], 5),
        ([(INIT, 4), (APP, 3)], 4),
        ([(INIT, 2), (INIT, 4), (INIT, 3), (APP, 1)], 4),
        ([(SIDECAR, 1), (INIT, 4), (APP, 3)], 5),
        ([(INIT, 4), (SIDECAR, 1), (APP, 2)], 4),
        ([(SIDECAR, 2), (SIDECAR, 1), (APP, 1)], 4),
        ([(SIDECAR, 2), (SIDECAR, 3)], 5),
        ([(SIDECAR, 1), (SIDECAR, 1), (INIT, 2), (APP, 1)], 4),
    ],
)
def test_computes_peak_concurrent_cpu_count_of_pod(counts: list[tuple[ContainerKind, int]], most: int) -> None:
    assert most_at_once(counts) == most


@pytest.mark.parametrize(
    ("options", "shared", "cpus", "why"),
    [
        pytest.param(WHOLE, "0-7", 0, None, id="zero CPUs requested"),
        pytest.param(WHOLE, "0-7", 2, None, id="a core"),
        pytest.param(WHOLE, "0-7", 6, None, id="all but the reserved core"),
        pytest.param(PLAIN, "0-7", 3, None, id="parts of cores are fine without full-pcpus-only"),
        pytest.param(PLAIN, "0-7", 9, None, id="availability is checked later"),
        pytest.param(WHOLE, "0-7", 1, "requested 1 cpus not multiple cpus per core = 2", id="one CPU of two"),
        pytest.param(WHOLE, "0-7", 3, "requested 3 cpus not multiple cpus per core = 2", id="half a core"),
        pytest.param(
            WHOLE,
            "0-7",
            8,
            "not enough free physical CPUs: available physical CPUs = 6, requested CPUs = 8,",
            id="the reserved core",
        ),
        pytest.param(
            WHOLE, "1,5", 4, "not enough free physical CPUs: available physical CPUs = 2", id="too few free cores"
        ),
    ],
)
def test_full_pcpus_only_validates_cpu_count(options: StaticOptions, shared: str, cpus: int, why: str | None) -> None:
    if why is None:
        check_physical_cpus(manager(options=options), CPUSet.parse(shared), cpus)
        return
    with pytest.raises(SMTAlignmentError) as refusal:
        check_physical_cpus(manager(options=options), CPUSet.parse(shared), cpus)
    assert why in str(refusal.value)


@pytest.mark.parametrize(
    ("topology", "options", "usable", "allowed"),
    [
        pytest.param(SMT, PLAIN, "0-2,4", [1, 2, 3, 4], id="every free CPU, any number"),
        pytest.param(SMT, WHOLE, "0,4", [2, 4], id="whole cores, an even number"),
        pytest.param(HYBRID, WHOLE, "4", [1, 2, 3, 4], id="uneven cores: by their real siblings"),
    ],
)
def test_full_pcpus_only_option_allows_only_whole_cores(
    topology: CPUTopology, options: StaticOptions, usable: str, allowed: list[int]
) -> None:
    made = manager(topology, options)
    assert str(made.usable(CPUSet.parse("0-2,4") if topology is SMT else CPUSet.parse("1-2,4"))) == usable
    assert [count for count in range(1, 5) if made.allows(count)] == allowed


@pytest.mark.parametrize(
    ("shared", "cpus", "affinity", "reusable", "expected"),
    [
        pytest.param("0-7", 2, None, "", "1,5", id="anywhere: the fuller node"),
        pytest.param("0-7", 2, 0b10, "", "2,6", id="on the hint's node"),
        pytest.param("0-7", 3, 0b01, "", "1,4-5", id="the sibling of a reserved CPU is usable"),
        pytest.param("0-7", 4, 0b01, "", "1-2,4-5", id="what the hint lacks comes from elsewhere"),
        pytest.param("1-7", 7, 0b11, "", "1-7", id="all"),
        pytest.param("2-4,6-7", 2, 0b01, "1", "1,4", id="reusable ones count as free"),
        pytest.param("4-7", 3, 0b01, "1", "1,4-5", id="reusable CPUs get no preference"),
        pytest.param("0-7", 1, 0b100, "", "4", id="a nonexistent node has no CPUs"),
    ],
)
def test_cpus_are_taken_from_hinted_numa_nodes_first(
    shared: str, cpus: int, affinity: int | None, reusable: str, expected: str
) -> None:
    given = allocate(manager(), CPUSet.parse(shared), cpus, affinity, CPUSet.parse(reusable))
    assert str(given) == expected


def test_rejection_reports_cpu_shortage_outside_hinted_numa_nodes() -> None:
    with pytest.raises(NotEnoughCPUs, match="requested=5, available=4"):
        allocate(manager(), SMT.all, 8, 0b01, CPUSet())


def test_cpus_are_distributed_over_numa_nodes_required_by_devices() -> None:
    spread = manager(regular(16, sockets=2, numa=2), StaticOptions(distribute_across_numa=True))
    assert str(allocate(spread, spread.topology.all, 4, 0b11, CPUSet(), min_numa_nodes=2)) == "1-2,8-9"
    assert str(allocate(spread, spread.topology.all, 4, 0b11, CPUSet())) == "8-11"


def test_full_pcpus_only_allocates_whole_cores_on_asymmetric_topology() -> None:
    whole = manager(HYBRID, WHOLE, reserved="5")
    assert str(allocate(whole, HYBRID.all, 3, None, CPUSet())) == "0-1,4"
    assert str(allocate(whole, CPUSet.parse("1-3,5"), 2, None, CPUSet())) == "2-3"
    assert str(allocate(manager(HYBRID, reserved="5"), CPUSet.parse("1-3,5"), 3, None, CPUSet())) == "1-3"
    with pytest.raises(SMTAlignmentError):
        allocate(whole, CPUSet.parse("0-3,5"), 3, None, CPUSet())
    assert len(allocate(manager(HYBRID, reserved="5"), CPUSet.parse("0-3,5"), 3, None, CPUSet())) == 3


@pytest.mark.parametrize(
    ("affinity", "by_node", "by_socket"),
    [
        (0b0001, "0-1", "0-3"),
        (0b0100, "4-5", "4-7"),
        (0b0011, "0-3", "0-3"),
        (0b1001, "0-1,6-7", "0-7"),
        (0, "", ""),
        (1 << 9, "", ""),
    ],
)
def test_align_by_socket_option_widens_hint_to_whole_sockets(affinity: int, by_node: str, by_socket: str) -> None:
    nodes, sockets = (manager(NODES_IN_SOCKETS, StaticOptions(align_by_socket=wide)) for wide in (False, True))
    assert (str(affine_cpus(nodes, affinity)), str(affine_cpus(sockets, affinity))) == (by_node, by_socket)


def test_cpuset_with_partial_core_is_rejected() -> None:
    whole = manager(options=WHOLE)
    check_whole_cores(whole, CPUSet.parse("1,5"))
    check_whole_cores(manager(), CPUSet.parse("1-2,5"))
    with pytest.raises(SMTAlignmentError) as refusal:
        check_whole_cores(whole, CPUSet.parse("1-2,5"))
    assert "requested 3 cpus cannot be made of whole cores, CPUs 2 would share a core" in str(refusal.value)


@pytest.mark.parametrize(
    ("affinity", "cpus", "distribute", "expected"),
    [
        pytest.param(0b11111, 40, True, [8, 8, 8, 8, 8, 0, 0, 0], id="distributed over the devices' nodes"),
        pytest.param(0b100, 8, False, [0, 0, 8, 0, 0, 0, 0, 0], id="packed on the device's node"),
        pytest.param(0b1000000, 20, False, [0, 0, 0, 0, 4, 0, 16, 0], id="the rest comes from the same socket"),
    ],
)
def test_align_by_socket_uses_numa_nodes_of_devices_first(affinity, cpus, distribute, expected) -> None:
    """kubernetes#122295"""
    topology = regular(128, sockets=2, numa=8)
    made = reserve(topology, StaticOptions(align_by_socket=True, distribute_across_numa=distribute), CPUSet.of([0]), 1)
    given = allocate(made, topology.all, cpus, affinity, CPUSet(), min_numa_nodes=affinity.bit_count())
    assert [(given.mask & mask).bit_count() for mask in topology.numa_masks.values()] == expected


def test_later_containers_reuse_init_container_cpus() -> None:
    held = CPUSet.parse("1-2")
    assert str(reusable_after(INIT, CPUSet.parse("5"), held)) == "1-2,5"
    for kind in (APP, SIDECAR):
        assert str(reusable_after(kind, CPUSet.parse("1-5"), held)) == "3-5"

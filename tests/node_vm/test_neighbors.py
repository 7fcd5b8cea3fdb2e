"""HAProxy, nginx and a program that requests the CPUs that it finds, as unpinned neighbors of pins.

Their twins run under plain `AllowedCPUs=`. The steps are in `inside_neighbors.py`.
"""

from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet
from release.deb import make
from tests.node_vm.package import repack
from tests.node_vm.scenario import Seen, run_scenario, step
from tests.programs.neighbors import NEIGHBORS

pytestmark = [pytest.mark.long, pytest.mark.exhaustive("vm:neighbors"), pytest.mark.timeout(3600)]

ALL = set(range(8))
STARTS = ("started", "booted", "restarted", "full_disk")
CHANGES = ("shrunk", "grown", "unpinned", "command", "other_pin", "failed_unit", "last_cpu", "bound_thread")
CHANGES += ("without_agent", "removed")


@pytest.fixture(scope="module")
def everything(pinfold_job: Path, tmp_path_factory: pytest.TempPathFactory) -> Seen:
    directory = tmp_path_factory.mktemp("neighbors")
    package, _ = repack(make(tmp_path_factory.mktemp("dist")), directory)
    return run_scenario("inside_neighbors", pinfold_job, directory, [package], boots=("", "", ""))


def keeps_requests(everything: Seen) -> bool:
    """Before Linux 6.2, plain `AllowedCPUs=` takes its binding from every thread."""
    return not any("Linux 6.1." in name or "Linux 5." in name for name in everything["durations"])


@pytest.mark.parametrize("name", [*STARTS, *CHANGES])
def test_no_neighbor_fails_or_stays_on_a_pinned_cpu(everything: Seen, name: str) -> None:
    seen = step(everything, name)
    assert ([line for line in seen["failed"].splitlines() if "brief" not in line], seen["restarts"]) == ([], False)
    for program in NEIGHBORS:
        assert not set(seen["pinned"]).intersection(set().union(*seen["threads"][program.name])), program.name
    conflicts = [each for each in seen.get("problems", ()) if "squeezed" not in each and "binder" not in each]
    assert [each for each in conflicts if "conflict" in each or "isolation" in each] == []


@pytest.mark.parametrize("name", STARTS)
def test_neighbors_start_as_under_plain_allowed_cpus(everything: Seen, name: str) -> None:
    threads = step(everything, name)["threads"]
    for program in NEIGHBORS:
        assert threads[program.name] == threads[f"plain-{program.name}"], program.name


@pytest.mark.parametrize("name", CHANGES)
def test_running_neighbors_have_no_fewer_cpus_than_under_plain_allowed_cpus(everything: Seen, name: str) -> None:
    seen = step(everything, name)
    threads, remaining = seen["threads"], sorted(ALL - set(seen["pinned"]))
    assert threads["finder"] == [remaining] * 2
    assert remaining in threads["nginx"]  # its master
    for program in NEIGHBORS if keeps_requests(everything) else ():
        own, plain = threads[program.name], threads[f"plain-{program.name}"]
        assert (len(own), set().union(*own) >= set().union(*plain)) == (len(plain), True), program.name
    if keeps_requests(everything):
        assert [each for each in threads["nginx"] if len(each) == 1] == [
            each for each in threads["plain-nginx"] if len(each) == 1
        ]


def test_a_service_starts_in_a_boot_as_in_a_restart(everything: Seen) -> None:
    assert step(everything, "booted")["threads"] == step(everything, "restarted")["threads"]


def test_a_hung_program_fails_no_other_unit_in_a_boot(everything: Seen) -> None:
    seen = step(everything, "hung_boot")
    assert [line.split()[0] for line in seen["failed"].splitlines()] == ["pinfold.service"]
    assert seen["threads"]["finder"] == [sorted(ALL)] * 2


def test_the_boot_unit_runs_nothing_without_pins(everything: Seen) -> None:
    assert step(everything, "install")["boot unit"] == {"ConditionResult": "no", "ExecMainStartTimestampMonotonic": "0"}


def test_services_have_left_when_a_command_starts(everything: Seen) -> None:
    seen = step(everything, "command")
    assert seen["during"] == [str(CPUSet.of(ALL) - CPUSet.parse(seen["cpus"]))] * 2
    assert "hostIsolation" not in seen["status"]


def test_pin_names_the_units_and_threads_that_lose_cpus(everything: Seen) -> None:
    assert "Warning: haproxy.service (process affinity " in step(everything, "other_pin")["said"]
    seen = step(everything, "bound_thread")
    assert f"to which it has bound thread {seen['thread']}\n" in seen["said"]


@pytest.mark.parametrize("name", ["last_cpu", "booted"])
def test_units_without_another_cpu_keep_only_their_last_one(everything: Seen, name: str) -> None:
    seen, cpu = step(everything, name), step(everything, "last_cpu")["cpu"]
    assert (seen["squeezed"], seen["binder"]) == ([[cpu]], [[cpu]])
    (conflict,) = [each for each in seen["problems"] if "squeezed" in each]
    assert f"shares exclusive CPU {cpu} with pod default/db because" in conflict


def test_systemd_asks_for_no_reload(everything: Seen) -> None:
    assert step(everything, "unpinned")["NeedDaemonReload"] == "no"
    assert step(everything, "bound_thread")["restart"] == ""


def test_the_disk_was_full(everything: Seen) -> None:
    assert step(everything, "full_disk")["is full"]


def test_the_removal_releases_a_pinned_service_but_not_its_bound_thread(everything: Seen) -> None:
    assert sorted(map(len, step(everything, "removed")["db"])) == [1, 8]

"""The Debian package, `node.isolatedCPUs` and the weight of pinfold's slice on a real kernel, in one boot.

The steps are in `inside_host_twin.py`, `inside_package.py` and `inside_isolcpus.py`.
"""

from pathlib import Path

import pytest

from release.deb import make
from tests.node_vm.package import repack
from tests.node_vm.scenario import Seen, run_scenario, step
from tests.systemd.cache import run
from tests.systemd.document import guide_path, sections, select
from tests.twin import host
from tests.twin.compare import unexplained

pytestmark = [pytest.mark.long, pytest.mark.exhaustive("vm:isolcpus"), pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def package(pinfold_job: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make(tmp_path_factory.mktemp("dist"))


@pytest.fixture(scope="module")
def everything(pinfold_job: Path, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Seen:
    directory = tmp_path_factory.mktemp("isolcpus")
    files = list(repack(package, directory))
    guides = select(
        {
            "systemd.md": ("2. Install the package",),
            "upgrade.md": ("Upgrade the Debian package", "Remove the Debian package"),
        }
    )
    guides["queues"] = sections(guide_path("teams.md"))["1. Define the queues"]
    return run_scenario("inside_isolcpus", pinfold_job, directory, files, boots=["isolcpus=4-7"], guides=guides)


def failures(seen: Seen) -> list[Seen]:
    return [each for each in seen["ran"] if each["code"] != 0]


def test_lintian_reports_no_error_or_warning(package: Path) -> None:
    run(["lintian", "--fail-on=error,warning", str(package)])


def test_doctor_accepts_a_new_installation(everything: Seen) -> None:
    findings = step(everything, "host_installed")["doctor"]
    assert [each["text"] for each in findings if each["level"] != "ok" and "isolcpus=" not in each["text"]] == []
    assert "CPUs 0-1" in [each["text"] for each in findings if each["check"] == "reserved"]


def test_ordinary_services_have_their_own_cpus_without_pinfold(everything: Seen) -> None:
    seen = step(everything, "host_before")["snapshot"]
    expected = {"plain": "0-3", "taskset": "2", "numactl": "4-7", "narrow": "1", "wide": "3-7"}
    assert {name: seen[f"{name}.service"]["task CPUs"] for name in expected} == expected
    assert (seen["nice.service"]["nice"], seen["limited.service"]["memory.max"]) == ("5", str(100 << 20))


@pytest.mark.parametrize(
    "event", ["installed", "pinned", "isolated", "restarted", "removed", "restarted_after_removal"]
)
def test_ordinary_services_differ_only_as_the_manual_states(everything: Seen, event: str) -> None:
    before, seen = step(everything, "host_before"), step(everything, f"host_{event}")
    exclusive = step(everything, "host_pinned")["exclusive"]
    pinned = [*host.INSTALLED, *host.pinned("pinned.service", exclusive)]
    isolated = [*pinned, *host.isolated(exclusive, "4-7")]
    allowed = {
        "installed": host.INSTALLED,
        "pinned": [*pinned, *host.isolated(exclusive, host.ABSENT)],
        "isolated": isolated,
        "restarted": isolated,
        "removed": host.in_slice("pinned.service"),
        "restarted_after_removal": (),
    }
    assert unexplained(event, before["snapshot"], seen["snapshot"], allowed[event], host.EFFECTS) == []
    assert failures(seen) == []


def test_apt_install_leaves_an_enabled_and_ready_agent(everything: Seen) -> None:
    seen = step(everything, "package_install")
    assert failures(seen) == []
    assert (seen["ActiveState"], seen["UnitFileState"], seen["ready"]) == ("active", "enabled", True)


def test_packaged_agent_pins_services_and_isolates_the_host(everything: Seen) -> None:
    seen = step(everything, "package_pin")
    assert failures(seen) == []
    assert [len(seen["workloads"][name]["cpus"]) for name in ("db", "box", "batch")] == [1, 1, 1]
    assert seen["workloads"]["other"]["cpus"] == [0, 1]
    assert seen["workloads"]["orphan"]["cpu.max"] == ["50000 100000"]
    assert seen["host"] != step(everything, "package_before")["host"]


def test_apt_upgrade_restarts_only_the_agent_and_moves_nothing(everything: Seen) -> None:
    before, seen = step(everything, "package_pin"), step(everything, "package_upgrade")
    assert failures(seen) == []
    assert seen["version"].endswith(".1")
    assert (seen["ActiveState"], seen["MainPID"] != before["MainPID"]) == ("active", True)
    for kept in ("workloads", "host", "pods"):
        assert seen[kept] == before[kept]
    changed = {path for path, _ in seen["files"].items() ^ before["files"].items()}
    assert changed == {"/etc/systemd/system/indexer.service.d/zz-pinfold.conf"}


def test_a_pattern_stops_no_workload_even_if_an_earlier_release_has_pinned_it(everything: Seen) -> None:
    seen = step(everything, "package_upgrade")
    assert (seen["pattern"]["code"], seen["pattern"]["states"]) == (4, ["active", "active"]), seen["pattern"]
    assert seen["workloads"] == step(everything, "package_pin")["workloads"]


def test_service_that_0_4_0_has_pinned_cannot_start_while_it_is_evicted_after_the_upgrade(everything: Seen) -> None:
    outdated = "indexer.service could start while it is evicted"
    assert outdated in "\n".join(step(everything, "package_pin")["problems"])
    assert outdated not in "\n".join(step(everything, "package_upgrade")["problems"])
    assert step(everything, "package_evict") == {"codes": [1, 1], "states": ["inactive"] * 2, "AssertResult": "no"}


def test_apt_remove_unpins_everything_and_stops_no_process(everything: Seen) -> None:
    """The agent hangs, its configuration is invalid, its state is damaged, and one pin has lost its manifest."""
    before, seen = step(everything, "package_pin")["workloads"], step(everything, "package_remove")
    assert failures(seen) == []
    assert "FAILED" not in seen["ran"][0]["said"]
    unlimited = {"cpus": list(range(8)), "cpu.max": [], "memory.max": []}
    own_limit = {"db": {"memory.max": [str(200 << 20)]}}
    assert seen["workloads"] == {
        name: {"pid": each["pid"], **unlimited, **own_limit.get(name, {})} for name, each in before.items()
    }
    assert seen["host"] == step(everything, "package_before")["host"]
    assert seen["pinfold"] == [
        *("config.d", "config.d/queues.yaml", "config.yaml"),
        *("manifests", "manifests/batch.json", "manifests/urgent.json", "teams.yaml"),
    ]
    assert "batch.service uses `pinfold exec`" in seen["ran"][0]["said"]


def test_apt_remove_starts_an_evicted_service_and_its_dependents_and_leaves_no_hold(everything: Seen) -> None:
    seen = step(everything, "package_remove")
    assert "start the units that an eviction has stopped: indexer.service, search.service" in seen["ran"][0]["said"]
    assert seen["evicted"] == seen["restarted"] == ["active", "active"]
    assert (seen["DropInPaths"], seen["Slice"]) == ("", "system.slice")  # only a drop-in could hold it at a boot


def test_apt_purge_leaves_files_and_units_as_before(everything: Seen) -> None:
    before, seen = step(everything, "package_before"), step(everything, "package_purge")
    assert failures(seen) == []
    assert "warning" not in seen["ran"][0]["said"]
    assert seen["changed files"] == []
    assert seen["unit files"] == before["unit files"]
    assert seen["services"] == before["services"]
    # A container and a command of `pinfold exec` were still running, so their slices stay until the next boot.
    assert {unit.partition("-pod")[0] for unit in set(seen["units"]) ^ set(before["units"])} == {
        "pinfold.slice",
        "pinfold-pin.box.slice",
        "pinfold",
    }


@pytest.mark.parametrize("name", ["package_install", "package_purge"])
def test_running_unit_keeps_its_affinity_when_the_cpuset_controller_changes(everything: Seen, name: str) -> None:
    assert step(everything, name)["by hand"] == [0]


def test_isolated_cpus_are_in_the_shared_pool_by_default(everything: Seen) -> None:
    seen = step(everything, "ignored")
    assert seen["affinities"] == {"web": list(range(8))}
    assert seen["status"]["ready"]
    assert any("node.isolatedCPUs" in problem for problem in seen["status"]["problems"])


def test_only_exclusive_containers_run_on_isolated_cpus(everything: Seen) -> None:
    seen = step(everything, "exclusive")
    assert seen["affinities"] == {"web": [0, 1, 2, 3], "one": [4], "three": [5, 6, 7]}
    assert (seen["status"]["ready"], seen["status"]["problems"]) == (True, [])
    assert [pod["name"] for pod in seen["status"]["pods"] if pod["unbalanced"]] == ["three"]


def test_slice_cpu_weight_is_proportional_to_allocatable_cpus(everything: Seen) -> None:
    assert step(everything, "ignored")["weight"] == 235  # 6 CPUs
    assert step(everything, "offline")["weight"] == 196
    assert step(everything, "daemon_reload") == {"weight": 196, "CPUWeight": "196"}


def test_uninstall_unpins_the_containers_of_the_kubelet_and_of_exec(everything: Seen) -> None:
    seen = step(everything, "uninstall")
    assert (seen["code"], seen["state"]) == (0, False), seen["said"]
    assert seen["affinities"] == {name: [0, 1, 2, 4, 5, 6, 7] for name in ("web", "one", "three", "container")}

"""Tests the unit under a real systemd 252 in a container, installed as docs/guides/systemd.md describes.

The package first takes over an installation of 0.2.0, and is removed. The other tests use the reinstalled package.

All tests share one boot: `inside.py` runs the scenario and records the results, and each test checks one part of them.
The container cannot test cgroup v2 or Delegate=. It uses the host's v1 controllers, which nspawn mounts read-only and
`inside.py` remounts writable.
"""

import json
import os
import re
import shutil
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from pinfold import __version__
from release.tree import build_wheel
from tests.release.earlier import extract_release
from tests.systemd.cache import DEBIAN_PYTHON, REPOSITORY, dependency_wheels, root_file_system
from tests.systemd.container import boot
from tests.systemd.document import blocks, guide_path, matches, select
from tests.systemd.guide_sections import HEADINGS

# The first run on a machine builds a root file system.
pytestmark = [pytest.mark.real, pytest.mark.exhaustive("nspawn"), pytest.mark.timeout(1500)]
OLD_VERSION = "0.2.0"

Seen = Mapping[str, Any]
EXPOSURE = 3.0  # upper bound; systemd rates up to 4 as OK
# The sandboxing that `systemd-analyze security` reports as missing, and why. The unit file has the same reasons.
OPEN = {
    "UserOrDynamicUser": "the cgroup files of pods are root's",
    "CapabilityBoundingSet_CAP_DAC_FOWNER_IPC_OWNER": "cgroup hierarchies have mode 0555 at the top",
    "CapabilityBoundingSet_CAP_SYS_NICE_RESOURCE": "the affinities of threads follow their cpuset",
    "SystemCallFilter_resources": "sched_setaffinity",
    "ProtectControlGroups": "writing cgroups is what the agent is for",
    "SystemCallFilter_privileged": "chown, for podResources.group",
    "ProtectProc": "the process that holds a socket is named",
    "ProcSubset": "/proc/meminfo, the boot id",
    "PrivateUsers": "the group of the PodResources socket, and who connects",
    "PrivateNetwork": "metrics and health on the host's loopback",
    "IPAddressDeny": "a kubelet or an API server may be a source",
    "RestrictAddressFamilies_AF_UNIX": "PodResources, control, systemd",
    "RestrictAddressFamilies_AF_INET_INET6": "HTTP",
    "RestrictAddressFamilies_AF_NETLINK": "the C library",
    "Delegate": "controllers on cgroup v2",
    "UMask": "cgroups are for monitoring to read",
    "PrivateDevices": "the agent must start on a full disk",
    "DeviceAllow": "what DevicePolicy=closed leaves: null, zero, random and the like",
    "RootDirectoryOrRootImage": "the agent manages the host's files",
}


@pytest.fixture(scope="module")
def everything(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Seen:
    """The results of the scenario, by step."""
    _skip_without_prerequisites()
    root, wheels = root_file_system(), dependency_wheels(DEBIAN_PYTHON)
    directory = tmp_path_factory.mktemp("systemd")
    job, out, dist = (directory / name for name in ("job", "out", "dist"))
    for made in (job, out, dist):
        made.mkdir()
    earlier = extract_release(OLD_VERSION, directory / "source", ":!tests", ":!fixtures")
    build_wheel(dist, earlier)
    shutil.copy(package, dist)
    for name in ("inside.py", "units.py", "device_plugin.py", "../harness/waiting.py"):
        shutil.copy(Path(__file__).parent / name, job)
    group = f"pinfold-systemd-{os.getpid()}"
    told = {"parent": group, "sections": select(HEADINGS)}
    numbered = (each for each in blocks(earlier / "docs/guides/install.md") if each.heading[0].isdigit())
    told["earlier"] = [each.text for each in numbered if each.language == "sh"]
    (job / "install.json").write_text(json.dumps(told))
    boot(root, job, out, {"/wheels": wheels, "/dist": dist}, group)
    seen: Seen = json.loads((out / "seen.json").read_text())
    print(json.dumps({step: facts["took"] for step, facts in seen.items()}))
    return seen


def _skip_without_prerequisites() -> None:
    if os.geteuid() != 0:
        pytest.skip("needs root to boot a container")
    for tool, package in (("systemd-nspawn", "systemd-container"), ("mmdebstrap", "mmdebstrap")):
        if shutil.which(tool) is None:
            pytest.skip(f"needs {tool}: apt-get install {package}")
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("one CPU: nothing can be exclusive here")


def step(everything: Seen, name: str) -> Seen:
    """Return the results of one step. Fail with the step's traceback if it raised an exception."""
    seen: Seen = everything[name]
    assert "error" not in seen, f"{seen['error']}\n{json.dumps(seen.get('journal'), indent=1)}"
    return seen


@pytest.mark.parametrize(
    "name",
    ["takeover", "remove", "program", "start", "first_pod", "exec", "client", "reload", "device_plugin", "purge"],
)
def test_guide_commands_succeed(everything: Seen, name: str) -> None:
    ran = step(everything, name)["ran"]
    assert ran
    assert [each for each in ran if each["code"] != 0] == []


def test_every_selected_guide_section_is_run(everything: Seen) -> None:
    told = select(HEADINGS)
    ran = [each["commands"] for seen in everything.values() for each in seen.get("ran", ())]
    assert sorted(ran) == sorted(block for section in told.values() for block in section)


def test_commands_print_what_the_guides_show(everything: Seen) -> None:
    printed = {each["commands"]: each["said"] for seen in everything.values() for each in seen.get("ran", ())}
    shown = [block for page in HEADINGS for block in blocks(guide_path(page)) if block.output and block.text in printed]
    assert shown
    assert [printed[block.text] for block in shown if not matches(block.output, printed[block.text])] == []


def test_systemd_analyze_verify_passes(everything: Seen) -> None:
    assert step(everything, "verify")["said"] == ""
    assert step(everything, "verify")["code"] == 0


def test_device_plugin_starts_before_any_kubelet_and_outlives_the_agent(everything: Seen) -> None:
    seen = step(everything, "device_plugin")
    assert seen["first"] == seen["after the agent's restart"] != seen["after a kill"]
    assert json.loads(seen["advertised"]) == {"devices": ["0-0"], "allocated": 1}
    assert (seen["capabilities"], seen["kibibytes"] <= 45 * 1024) == (0, True)


def test_systemd_security_exposure_score_is_below_the_limit(everything: Seen) -> None:
    seen = step(everything, "security")
    found = re.search(r"Overall exposure level for pinfold\.service: ([\d.]+)", seen["verdict"])
    assert found is not None
    assert float(found[1]) < EXPOSURE
    assert seen["code"] == 0


def test_only_documented_sandbox_options_are_disabled(everything: Seen) -> None:
    assert sorted(step(everything, "security")["open"]) == sorted(OPEN)


def test_every_relaxed_sandbox_option_has_a_comment() -> None:
    lines = (REPOSITORY / "systemd" / "pinfold.service").read_text().splitlines()
    loose = re.compile(r"\w+=(no|default|all|root|CAP_.*|AF_.*|@chown)$")
    assert [line for before, line in pairwise(lines) if loose.match(line) and before[:1] != "#"] == []


def test_kernel_enforces_the_sandbox(everything: Seen) -> None:
    seen = step(everything, "sandbox")
    dac_override_and_sys_nice = f"{1 << 1 | 1 << 23:016x}"
    assert seen["status"]["CapEff"] == seen["status"]["CapBnd"] == dac_override_and_sys_nice
    assert (seen["status"]["NoNewPrivs"], seen["status"]["Seccomp"]) == ("1", "2")
    writable = {path for path, mode in seen["mounts"].items() if mode == "rw" and path.startswith(("/etc", "/var"))}
    assert writable == {
        "/etc/systemd/system.control",
        "/var/lib/pinfold",
        "/var/tmp",
    }  # the second is its own (PrivateTmp)
    assert seen["mounts"]["/"] == seen["mounts"]["/etc/pinfold"] == "ro"
    assert seen["mounts"]["/sys/fs/cgroup/cpuset"] == "rw"


def test_directories_and_socket_have_documented_owners_and_modes(everything: Seen) -> None:
    assert step(everything, "sandbox")["directories"] == {
        "/run/pinfold": "751 root:pinfold",
        "/run/pinfold/pod-resources": "751 root:pinfold",
        "/run/pinfold/pod-resources/kubelet.sock": "660 root:pinfold",
        "/var/lib/pinfold": "700 root:pinfold",
        "/etc/pinfold": "755 root:root",
    }


def test_started_unit_is_active_and_reports_readiness(everything: Seen) -> None:
    seen = step(everything, "start")
    assert seen["unit"] == {
        "ActiveState": "active",
        "UnitFileState": "enabled",
        "StatusText": "ready: 0 pods, 0 rejected, generation 1",
        "WatchdogUSec": "30s",
        "NRestarts": "0",
    }
    assert seen["failed"] == ""


def test_unit_becomes_active_only_after_sockets_are_listening(everything: Seen) -> None:
    seen = step(everything, "readiness")
    assert (seen["held"]["ActiveState"], seen["held"]["SubState"]) == ("activating", "start")
    assert not seen["listens while held"]
    assert seen["listens when active"]
    assert seen["unit"]["StatusText"].startswith("ready: ")


def test_exec_runs_command_on_the_exclusive_cpu(everything: Seen) -> None:
    assert step(everything, "first_pod")["pods"] == {"web": "1"}
    assert "Cpus_allowed_list:\t1\n" in step(everything, "exec")["ran"][0]["said"]


def test_systemd_creates_slices_and_scopes_and_preserves_their_properties(everything: Seen) -> None:
    seen = step(everything, "units")
    assert (seen["version"], seen["top"]) == (252, "")
    assert seen["moved"], "the process is in its scope"
    wanted = {
        "AllowedCPUs": "0-1 17",
        "AllowedMemoryNodes": "0",
        "MemoryMax": f"{64 << 20}",
        "CPUWeight": "20",
        "CPUQuotaPerSecUSec": "1.500000s",
    }
    pod, scope = {**wanted, "Delegate": "no"}, {**wanted, "Delegate": "yes"}
    assert seen["said"] == [pod, scope]
    assert seen["after reload"] == [{**each, "AllowedCPUs": "1"} for each in (pod, scope)]
    assert seen["ended"] != 0
    assert not seen["left"], "no unit file stays behind"


def test_systemd_errors_name_the_unit(everything: Seen) -> None:
    seen = step(everything, "units")
    kinds = {name: kind for name, (kind, _) in seen["refusals"].items()}
    assert kinds == {
        "no such unit": "NoSuchUnitError",
        "exists": "UnitExistsError",
        "no such process": "SystemdError",
        "wrong type": "SystemdError",
    }
    assert seen["refusals"]["no such unit"][1].startswith("nosuch.scope: systemd rejected SetUnitProperties: ")


def test_only_group_members_can_read_podresources(everything: Seen) -> None:
    seen = step(everything, "client")
    assert "kubelet.sock: permission denied" in seen["before"]
    assert re.search(r"default/web +main +1 ", seen["ran"][0]["said"])
    assert "control.sock: permission denied" in seen["control"], "the control socket is root's alone"


def test_each_configured_group_reaches_its_socket_and_nothing_else(everything: Seen) -> None:
    seen = step(everything, "groups")
    assert [each["code"] for each in seen["ran"]] == [0]
    assert seen["usable"] == {
        "monitoring": ["kubelet.sock"],
        "watchers": ["node.sock"],
        "guests": ["guests.sock"],
        "pinfold": [],
        "nogroup": [],
    }
    assert "SupplementaryGroups=guests" in seen["not a member"]
    assert "cannot connect" not in seen["doctor"]
    assert "the group guests cannot connect" in seen["doctor with a closed directory"]


def test_sandboxed_agent_moves_processes_off_an_exclusive_cpu(everything: Seen) -> None:
    seen = step(everything, "enforcement")
    assert seen["before"] == "0-1"
    assert seen["now"] == {"shared": "0", "pinned": "1"}
    assert set(seen["cgroup modes"]) == {"755"}, "monitoring may look"
    assert seen["status text"]["StatusText"].startswith("ready: 2 pods")


def test_reload_returns_after_the_new_config_is_applied(everything: Seen) -> None:
    seen = step(everything, "reload")
    assert seen["before"]["topologyManagerPolicy"] == "best-effort"
    assert seen["after"]["topologyManagerPolicy"] == "restricted"
    assert (seen["unit"]["ActiveState"], seen["unit"]["NRestarts"]) == ("active", "0")


def test_invalid_reload_fails_and_keeps_the_previous_config(everything: Seen) -> None:
    seen = step(everything, "broken_reload")
    assert seen["code"] != 0
    assert seen["after"] == seen["before"]
    assert (seen["unit"]["ActiveState"], seen["unit"]["NRestarts"]) == ("active", "0")
    assert seen["unit"]["StatusText"].startswith("not ready (configuration: ")
    assert "unknown CPU ID: 999" in seen["unit"]["StatusText"]
    assert seen["allowed"] == {"shared": "0", "pinned": "1"}
    told = [entry for entry in seen["journal"] if "unknown CPU ID: 999" in entry["MESSAGE"]]
    assert {entry["PRIORITY"] for entry in told} == {"3"}
    assert len(told) == 2, "by the agent and by the reloading command"
    assert seen["fixed"] == 0
    assert seen["then"]["StatusText"].startswith("ready: ")


def test_stopping_the_service_preserves_state_and_cpu_pinning(everything: Seen) -> None:
    seen = step(everything, "stop")
    assert seen["unit"] == {"ActiveState": "inactive", "Result": "success", "ExecMainStatus": "0"}
    assert seen["seconds"] < 30, "the agent ends by itself, systemd need not kill it"
    assert seen["same file"]
    assert seen["same directory"]
    assert seen["sockets"] == []
    assert seen["allowed"] == {"shared": "0", "pinned": "1"}
    assert_as_before(seen["again"])


def assert_as_before(again: Seen) -> None:
    assert again["listens"]
    assert again["pods"] == again["allowed"] == {"shared": "0", "pinned": "1"}


def test_killed_agent_restarts_without_moving_processes(everything: Seen) -> None:
    seen = step(everything, "kill")
    assert_as_before(seen["again"])
    assert seen["again"]["state"] == seen["before"]
    assert seen["same file"]
    assert seen["same directory"]


def test_watchdog_restarts_a_hung_agent(everything: Seen) -> None:
    seen = step(everything, "watchdog")
    assert seen["healthy"] == {"ActiveState": "active", "NRestarts": "0"}
    assert "watchdog" in [entry.get("UNIT_RESULT") for entry in seen["journal"]]
    assert_as_before(seen["again"])
    assert seen["again"]["state"] == seen["before"]


def test_invalid_config_fails_startup_without_a_restart_loop(everything: Seen) -> None:
    seen = step(everything, "wrong_at_start")
    assert seen["code"] != 0
    assert seen["unit"] == {"ActiveState": "failed", "SubState": "failed", "NRestarts": "0", "ExecMainStatus": "2"}
    (error,) = [entry for entry in seen["journal"] if "pinfold: error:" in entry["MESSAGE"]]
    assert error["MESSAGE"].endswith("zz-test.yaml:1: cpuManagerPolicie: unknown key")
    assert error["PRIORITY"] == "3"
    assert seen["fixed"] == 0
    assert_as_before(seen["again"])


@pytest.mark.parametrize(
    ("name", "failures"),
    [
        ("new_node", []),
        ("stop", []),
        ("wrong_at_start", ["pinfold.service has failed (result exit-code, status 2)"]),
        ("restart_loop", ["pinfold.service has failed and is being restarted (result exit-code, status 203)"]),
    ],
)
def test_doctor_tells_a_failed_unit_from_a_stopped_one(everything: Seen, name: str, failures: list[str]) -> None:
    seen = step(everything, name)["doctor"]
    assert (seen["code"], seen["failures"]) == (1 if failures else 0, failures)


def test_doctor_fails_for_an_agent_that_hangs_while_it_starts(everything: Seen) -> None:
    seen = step(everything, "readiness")["doctor"]
    (failure,) = seen["failures"]
    assert "is still starting" in failure
    assert "is a second pinfold agent" not in seen["said"]


def test_journal_entries_have_log_priorities(everything: Seen) -> None:
    seen = step(everything, "refusal")
    (refusal,) = [entry for entry in seen["journal"] if entry["MESSAGE"].startswith("refused ")]
    assert (refusal["PRIORITY"], refusal["SYSLOG_IDENTIFIER"]) == ("4", "pinfold")
    assert "pod=default/large" in refusal["MESSAGE"]
    started = [entry for entry in seen["all"] if entry["MESSAGE"].startswith("started ")]
    assert {entry["PRIORITY"] for entry in started} == {"6"}


def test_package_takes_over_the_previous_release_and_moves_nothing(everything: Seen) -> None:
    before, seen = step(everything, "earlier_release"), step(everything, "takeover")
    assert [each for each in before["installed"] if each["code"] != 0] == []
    assert (before["version"], seen["version"]) == (OLD_VERSION, __version__)
    assert seen["program"] == ["/usr/lib/pinfold/bin/python3", "-I", "/usr/bin/pinfold"]
    assert [seen[key] for key in ("pid", "allowed", "config")] == [before["pid"], "1", before["config"]]
    assert seen["pods"] == {"old": "1"}
    assert seen["unit"]["FragmentPath"].endswith("/lib/systemd/system/pinfold.service")
    assert (seen["unit"]["DropInPaths"].endswith("/mine.conf"), seen["unit"]["UnitFileState"]) == (True, "enabled")


def test_unit_that_runs_the_previous_command_still_starts_after_the_takeover(everything: Seen) -> None:
    seen = step(everything, "takeover")
    assert (seen["restarted"]["pid"] != seen["pid"], seen["restarted"]["allowed"]) == (True, "1")


def test_apt_remove_unpins_a_running_service_and_keeps_only_the_configuration(everything: Seen) -> None:
    seen = step(everything, "remove")
    assert (seen["pid"], seen["allowed"]) == (step(everything, "takeover")["restarted"]["pid"], "0-1")
    assert seen["left"] == [
        "/etc/pinfold",
        "/etc/systemd/system/multi-user.target.wants/pinfold.service",
        "/etc/systemd/system/pinfold.service.d",
        "/opt/pinfold",
        "/usr/local/bin/pinfold",
    ]
    assert seen["environment"] == ["/opt/pinfold", "/opt/pinfold/bin", "/opt/pinfold/bin/pinfold"]


def test_packaged_commands_are_compiled_and_ignore_pythonpath(everything: Seen) -> None:
    seen = step(everything, "program")
    assert seen["plugin"].startswith("Usage: kubectl pinfold")
    assert (seen["modules"] > 0, seen["uncompiled"]) == (True, [])


def test_apt_purge_unpins_running_commands_and_leaves_no_files_or_units(everything: Seen) -> None:
    seen = step(everything, "purge")
    assert seen["allowed"] == {"shared": "0-1", "pinned": "0-1"}
    assert (seen["left"], seen["group"]) == ([], "")
    assert seen["unit"] == {"LoadState": "not-found"}
    assert seen["failed"] == ""

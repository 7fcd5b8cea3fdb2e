"""Runs steps inside the virtual node and records what they observe; the tests outside check the records.

Runs as root with the Debian package's interpreter. /job has pinfold (site/, also mounted at /opt/pinfold/site),
the shipped unit files (systemd/), and out/ for results.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from importlib.util import cache_from_source
from pathlib import Path
from typing import Any

from tests.harness.waiting import wait_until

JOB = Path("/job")
SITE = Path("/opt/pinfold/site")
CGROUP = Path("/sys/fs/cgroup")
TIMEOUT_SECONDS = 480.0  # emulated CPUs on a busy machine
_LONGEST_PAUSE_SECONDS = 1.5
# Unit settings for a Go program and its children. Go wakes up every 20 microseconds while it works, and its idle threads spin.
# All emulated CPUs share one host thread, so that takes more time than the work itself.
# A container loses the affinity when it joins its cpuset. Since Linux 6.2, the OCI runtime must reset it instead.
QUIET_GO = "CPUAffinity=0\nTimerSlackNSec=10ms"

Step = Callable[[], Any]
_CHECKS: dict[Step, set[str]] = {}


def exhaustive(*checks: str) -> Callable[[Step], Step]:
    """Run a step only with one of these checks of the rotation. Its tests need such a mark. No other check may depend on it."""

    def register(step: Step) -> Step:
        _CHECKS[step] = set(checks)
        return step

    return register


def sh(*command: str, seconds: float = TIMEOUT_SECONDS) -> dict[str, Any]:
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=seconds, check=False
    )
    return {"code": done.returncode, "said": done.stdout + done.stderr}


def run_block(commands: str, seconds: float = TIMEOUT_SECONDS) -> dict[str, Any]:
    """Run commands from a guide, as an administrator would paste them."""
    return sh("bash", "-euo", "pipefail", "-c", f"cd /root\n{commands}", seconds=seconds)


def guide_blocks(name: str) -> list[str]:
    """Return blocks of commands that the test passed to `run_scenario` in `guides`."""
    return list(json.loads((JOB / "guides.json").read_text())[name])


def until(done: Callable[[], Any], what: str, interval: float | None = None) -> Any:
    """Poll until the result is true.

    All emulated CPUs share one host thread, so each poll slows down what it waits for. Without an `interval`, the pause grows
    with the time waited.

    Exceptions count as false, because files and sockets may not exist yet. On timeout, the last exception is shown.
    """
    last: object = None
    began = time.monotonic()

    def attempt() -> Any:
        nonlocal last
        try:
            last = done()
        except Exception as error:  # noqa: BLE001 - reported on timeout
            last = error
        else:
            if last:
                return last
        if interval is None:
            time.sleep(min((time.monotonic() - began) / 6, _LONGEST_PAUSE_SECONDS))
        return None

    return wait_until(
        attempt, lambda: f"{what}; last result: {last!r}", timeout=TIMEOUT_SECONDS, interval=interval or 0.2
    )


def status() -> Any:
    from pinfold.daemon.control.client import ControlClient

    return ControlClient(Path("/run/pinfold/control.sock"), timeout_seconds=60.0, any_version=True).call("status", {})


def find_cgroups(pattern: str) -> list[Path]:
    """Return the cgroups whose name matches."""
    return list(CGROUP.rglob(f"{pattern}/"))


def cgroup_settings(group: Path) -> dict[str, str]:
    """Return a cgroup's cpuset and quota, and the affinity of its first process."""
    found = {
        name: (group / name).read_text().strip()
        for name in ("cpuset.cpus", "cpuset.cpus.effective", "cpuset.mems", "cpu.max")
        if (group / name).exists()
    }
    pids = (group / "cgroup.procs").read_text().split()
    if pids:
        found["affinity"] = ",".join(map(str, sorted(os.sched_getaffinity(int(pids[0])))))
    return found


def properties(unit: str, *names: str) -> dict[str, str]:
    """Return these properties of a systemd unit."""
    lines = sh("systemctl", "show", unit, *(f"--property={name}" for name in names))["said"].splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line)


def install_unit(config: str) -> list[dict[str, Any]]:
    """Install the shipped unit with this configuration, and return the results of the commands."""
    units = JOB / "systemd"
    for source, target in (
        ("pinfold.service", "/etc/systemd/system"),
        ("pinfold-boot.service", "/etc/systemd/system"),
        ("sysusers.d/pinfold.conf", "/etc/sysusers.d"),
        ("tmpfiles.d/pinfold.conf", "/etc/tmpfiles.d"),
    ):
        Path(target).mkdir(parents=True, exist_ok=True)
        shutil.copy(units / source, target)
    ran = [sh("systemd-sysusers"), sh("systemd-tmpfiles", "--create", "/etc/tmpfiles.d/pinfold.conf")]
    Path("/etc/pinfold/config.yaml").write_text(config)
    override = Path("/etc/systemd/system/pinfold.service.d/emulated.conf")
    override.parent.mkdir(exist_ok=True)
    override.write_text("[Service]\nTimeoutStartSec=600\n")  # emulated CPUs on a busy machine
    return ran


def find_installed_file(name: str, site: Path = SITE) -> Path:
    """Return the installed file that defines a name, such as `pinfold.errors.AgentError`."""
    return site.joinpath(*name.split(".")[:-1]).with_suffix(".py")


def set_constant(name: str, value: float, site: Path = SITE) -> None:
    """Change a constant in the installed code, given its name with that of its module."""
    module, constant = find_installed_file(name, site), name.rpartition(".")[2]
    text, count = re.subn(rf"(?m)^{constant} = \S+", f"{constant} = {value}", module.read_text())
    assert count == 1, f"{module} no longer defines {constant}"
    module.write_text(text)
    Path(cache_from_source(str(module))).unlink(missing_ok=True)  # Python does not check the package's bytecode


def allow_slow_passes(site: Path = SITE) -> None:
    """On emulated CPUs, a pass of host isolation can take longer than the 2 s for which a start waits."""
    set_constant("pinfold.daemon.enforce.host_isolation._WAIT_SECONDS", 50.0, site)


def run_steps(*boots: Sequence[Step], with_program: bool = True) -> None:
    """Run this boot's steps until one fails, and write their results, their durations and the logs to out/.

    boots: the steps of each boot.
    with_program: False if a step installs pinfold.
    """
    boot = len(list(JOB.glob("out/*.json"))) + 1
    if boot == 1 and with_program:
        install_program()
    sys.path.insert(0, str(SITE))
    seen, durations = {}, {f"boot {boot} of Linux {os.uname().release}": time.monotonic()}
    for step in boots[boot - 1]:
        if step in _CHECKS and _CHECKS[step].isdisjoint((JOB / "checks").read_text().split()):
            continue
        started = time.monotonic()
        try:
            seen[step.__name__] = step()
        except Exception:  # noqa: BLE001 - reported by the tests of this step and of later ones
            seen["error"] = traceback.format_exc() + sh("systemctl", "status", "--failed", "--full")["said"]
            print(seen["error"], sh("pinfold", "status")["said"])
            break
        finally:
            durations[step.__name__] = time.monotonic() - started
        progress = f"{step.__name__}: {durations[step.__name__]:.1f} s"
        Path("/dev/console").write_text(f"{progress}\n")
        print(progress, json.dumps(seen[step.__name__])[:2000])
    sh("journalctl", "--sync")
    for unit in ("pinfold-boot", "pinfold", "kubelet", "containerd"):
        print(f"--- {unit} ---")
        print(sh("journalctl", "--boot", "--lines=300", f"--unit={unit}", "--output=short-monotonic")["said"])
    (JOB / f"out/{boot}.json").write_text(json.dumps({"seen": seen, "durations": durations}, indent=1))


def install_program() -> None:
    """Install a `pinfold` command that runs the code in /job/site."""
    program = Path("/opt/pinfold/bin/pinfold")
    program.parent.mkdir(parents=True)
    program.write_text('#!/bin/sh\nPYTHONPATH=/opt/pinfold/site exec /usr/local/bin/python3 -m pinfold "$@"\n')
    program.chmod(0o755)
    Path("/usr/local/bin/pinfold").symlink_to(program)

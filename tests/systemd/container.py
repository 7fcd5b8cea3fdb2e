"""Boots a root file system with systemd as PID 1, runs one program in it and powers it off (systemd-nspawn(1)).

The root is an in-memory overlay, so only what the program writes to /out persists. The cgroup v1 controllers are shared
with the host, so a test that uses them must name a cgroup to remove afterwards.
"""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.systemd.cache import packaged_python

CGROUPS = Path("/sys/fs/cgroup")
BOOT_SECONDS = 900.0  # everything in it, beside two other containers and a virtual machine on two slow cores
_UNIT = """\
[Unit]
Description=The checks of this container
[Service]
Type=exec
ExecStart=/python/bin/python3 -u /job/inside.py
ExecStopPost=/bin/systemctl --no-block poweroff
StandardOutput=append:/out/log
StandardError=append:/out/log
"""


def boot(
    root: Path, job: Path, out: Path, binds: Mapping[str, Path], group: str, *, disk: Mapping[str, Path] | None = None
) -> None:
    """Boot `root` with `job` mounted at /job, run /job/inside.py until it exits, and power off.

    The script runs on the interpreter of the Debian package, which is mounted at /python.

    binds: host directories to mount read-only, by their path in the container.
    group: all cgroups with this name are removed afterwards, and their processes are killed.
    disk: host directories to mount writable, which the next boot can use again. The container then gets cgroup v2.
    """
    (job / "checks.service").write_text(_UNIT)
    wanted = job / "multi-user.target.d"
    wanted.mkdir(exist_ok=True)
    (wanted / "checks.conf").write_text("[Unit]\nWants=checks.service\n")
    units = "/etc/systemd/system"
    shown = {
        "/job": job,
        "/python": packaged_python(),
        f"{units}/checks.service": job / "checks.service",
        f"{units}/{wanted.name}": wanted,
        **binds,
    }
    command = [
        *(("env", "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1") if disk else ()),
        *("systemd-nspawn", "--quiet", f"--directory={root}", "--volatile=overlay", "--private-network"),
        *("--register=no", "--console=pipe", f"--bind={out}:/out"),
        *(f"--bind={path}:{inside}" for inside, path in (disk or {}).items()),
        *(f"--bind-ro={path}:{inside}" for inside, path in shown.items()),
        "--boot",
    ]
    with _own_cgroup(group) as (enter, option):
        try:
            _run([*enter, *command, *option])
        finally:
            _remove_groups(group)


def run_in(root: Path, script: str, binds: Mapping[str, Path], group: str) -> subprocess.CompletedProcess[str]:
    """Run a shell script in `root` without booting it, and return the result with stdout and stderr combined.

    The script has no network, and its changes are discarded.
    """
    command = [
        *("systemd-nspawn", "--quiet", f"--directory={root}", "--volatile=overlay", "--private-network"),
        *(
            "--register=no",
            "--console=pipe",
            "--as-pid2",
            *(f"--bind-ro={path}:{name}" for name, path in binds.items()),
        ),
    ]
    with _own_cgroup(group) as (enter, option):
        try:
            return subprocess.run(
                [*enter, *command, *option, "/bin/sh", "-euc", script],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=BOOT_SECONDS,
                check=False,
            )
        finally:
            _remove_groups(group)


def _run(command: list[str]) -> None:
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    try:
        said, _ = process.communicate(timeout=BOOT_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()  # its PID 1 dies with it
        said, _ = process.communicate()
        raise AssertionError(f"the container did not power off within {BOOT_SECONDS} s: {said}") from None
    assert process.returncode == 0, f"systemd-nspawn ended with {process.returncode}: {said}"


@contextlib.contextmanager
def _own_cgroup(name: str) -> Iterator[tuple[list[str], list[str]]]:
    """Create a separate cgroup for systemd-nspawn if the host does not run systemd.

    Yield the command prefix that enters the cgroup, and the extra nspawn options. Without this cgroup, concurrent containers
    would share nspawn's `payload` and `supervisor` cgroups at the root.
    """
    if Path("/run/systemd/system").is_dir():
        yield [], []  # nspawn asks systemd for a scope
        return
    groups = [path / name for path in (CGROUPS / "systemd", CGROUPS / "unified") if (path / "cgroup.procs").exists()]
    for group in groups:
        group.mkdir()
    enter = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups)
    yield ["/bin/sh", "-euc", f'{enter}exec "$@"', "sh"], ["--keep-unit"]


def _remove_groups(name: str) -> None:
    """Kill all processes in the cgroups with this name, and remove the cgroups, retrying until the processes have exited."""
    end = time.monotonic() + 30.0
    while left := [Path(path) for path, _, _ in os.walk(CGROUPS, topdown=False) if name in Path(path).parts]:
        assert time.monotonic() < end, f"cgroups that cannot be removed: {left}"
        for path in left:
            with contextlib.suppress(OSError):
                for pid in (path / "cgroup.procs").read_text().split():
                    os.kill(int(pid), signal.SIGKILL)
            with contextlib.suppress(OSError):
                path.rmdir()
        time.sleep(0.02)

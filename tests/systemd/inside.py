"""Follows the installation guides inside the booted container, exercises the service, and records the results.

The assertions are in test_service.py. This script runs as root with an interpreter that has no libraries, so it can use only the
standard library.

Reads /job/install.json: {"parent": cgroup name, "sections": {heading: [block of commands, ...]}, "earlier": [block of
the installation guide of 0.2.0, ...]}. Writes /out/seen.json.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import time
import traceback
from collections.abc import Callable, Iterator
from importlib.util import cache_from_source
from pathlib import Path
from typing import Any

from waiting import wait_until  # tests/harness/waiting.py, copied next to this script

UNIT = "pinfold.service"
PLUGIN_UNIT = "pinfold-device-plugin.service"
OVERRIDE = Path("/run/systemd/system/pinfold.service.d/test.conf")
SOCKET = Path("/run/pinfold/pod-resources/kubelet.sock")
STATE = Path("/var/lib/pinfold/pinfold_state")
CONFIG = Path("/etc/pinfold/config.d/zz-test.yaml")
DROP_IN = Path("/etc/systemd/system/pinfold.service.d/mine.conf")
OLD_SERVICE = Path("/etc/systemd/system/old.service")
HOME = Path("/root/install")
SECONDS = 60.0  # timeout of each wait, sized for a busy machine

POD = """\
apiVersion: v1
kind: Pod
metadata:
  name: {name}
spec:
  containers:
    - name: main
      image: example
      resources: {resources}
"""

LIST_USABLE = """\
import os, socket, sys
for path in sys.argv[1:]:
    connects = socket.socket(socket.AF_UNIX).connect_ex(path) == 0
    if connects or os.access(path, os.R_OK):
        print(os.path.basename(path))
"""

Seen = dict[str, Any]


def run(*command: str, **options: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=120,
        check=False,
        **options,
    )


def unit(*properties: str) -> Seen:
    """Return these properties of the unit, as strings."""
    said = run("systemctl", "show", UNIT, f"--property={','.join(properties)}").stdout
    return dict(line.split("=", 1) for line in said.splitlines())


def main_pid() -> int:
    return int(unit("MainPID")["MainPID"])


def until(what: str, done: Callable[[], Any], pause: float = 0.05) -> Any:
    """Wait until `done` returns true. On timeout, show the state of the unit."""
    state = ("ActiveState", "SubState", "StatusText")
    return wait_until(done, lambda: f"{what}; {unit(*state)}", timeout=SECONDS, interval=pause)


def status() -> Seen:
    """Return the agent's status, or {} if the agent is unreachable."""
    asked = run("pinfold", "status", "-o", "json")
    try:
        answer: Seen = json.loads(asked.stdout)
    except ValueError:
        return {}
    return answer


def diagnose() -> Seen:
    """Return the exit status of `pinfold doctor`, its failures, and its whole output."""
    done = run("pinfold", "doctor", "-o", "json")
    failures = [finding["text"] for finding in json.loads(done.stdout)["findings"] if finding["level"] == "failure"]
    return {"code": done.returncode, "failures": failures, "said": done.stdout}


def pods() -> dict[str, str]:
    """Return the CPUs of each pod's first container, by pod name."""
    return {pod["name"]: pod["containers"][0]["cpus"] for pod in status().get("pods", ())}


def follow(sections: dict[str, list[str]], heading: str, between: Callable[[], Any] = bool) -> list[Seen]:
    """Run the commands of a guide's section block by block, as an administrator would paste them."""
    return run_blocks(sections[heading], between)


def run_blocks(blocks: list[str], between: Callable[[], Any] = bool) -> list[Seen]:
    ran = []
    for block in blocks:
        done = run("bash", "-euo", "pipefail", "-c", block, cwd=HOME)
        ran.append({"commands": block, "code": done.returncode, "said": done.stdout})
        between()
    return ran


def list_traces() -> list[str]:
    """Return the paths of pinfold's files and directories."""
    places = ("/etc", "/opt", "/run", "/usr", "/var/lib")
    return sorted(
        run("find", *places, "-iname", "*pinfold*", "-prune", "-not", "-path", "/var/lib/dpkg/*").stdout.split()
    )


def installed_version() -> str:
    return run("pinfold", "--version").stdout.split()[1]


def write_pod(name: str, resources: str) -> None:
    """Write a pod manifest atomically."""
    directory = Path("/etc/pinfold/manifests")
    new = directory / f".{name}"
    new.write_text(POD.format(name=name, resources=resources))
    new.rename(directory / f"{name}.yaml")


def allowed(pid: int) -> str:
    """Return the CPU affinity of a process, as the kernel reports it."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(line.split()[1] for line in lines if line.startswith("Cpus_allowed_list:"))


def start_in(pod: str) -> int:
    """Start a process in the pod's container with `pinfold exec`, and return its PID."""
    pid_file = Path(f"/run/{pod}.pid")
    script = f"echo $$ > {pid_file}.new; mv {pid_file}.new {pid_file}; exec sleep 600"
    subprocess.Popen(["pinfold", "exec", pod, "main", "--", "sh", "-c", script], stdin=subprocess.DEVNULL)
    return int(until(f"a process in {pod}", lambda: pid_file.exists() and pid_file.read_text()))


def is_listening(path: Path) -> bool:
    """Return whether a server accepts connections on this Unix socket."""
    with socket.socket(socket.AF_UNIX) as client:
        try:
            client.connect(os.fspath(path))
        except OSError:
            return False
    return True


def override(text: str) -> None:
    """Override settings of the unit, as `systemctl edit --runtime` does."""
    OVERRIDE.parent.mkdir(parents=True, exist_ok=True)
    OVERRIDE.write_text(text)
    run("systemctl", "daemon-reload")


def journal(*arguments: str) -> list[Seen]:
    """Return the journal entries about the unit, from both the agent and systemd."""
    said = run("journalctl", "--output=json", f"--unit={UNIT}", *arguments).stdout
    keep = ("MESSAGE", "PRIORITY", "_PID", "_COMM", "UNIT_RESULT", "EXIT_STATUS", "SYSLOG_IDENTIFIER")
    entries = [json.loads(line) for line in said.splitlines() if line.startswith("{")]
    return [{key: entry[key] for key in keep if key in entry} for entry in entries]


@contextlib.contextmanager
def capture_journal() -> Iterator[list[Seen]]:
    """Yield a list that is filled, on exit, with the journal entries written during the block."""
    cursor = run("journalctl", "--show-cursor", "--lines=0").stdout.partition("cursor: ")[2].strip()
    found: list[Seen] = []
    yield found
    run("journalctl", "--sync")
    found.extend(journal(f"--after-cursor={cursor}"))


# --- the steps, in order; each returns its observations ---


class Steps:
    """The steps of the scenario.

    sections: the shell blocks of the guides, by heading.
    parent: the parent cgroup of all pods.
    earlier: the shell blocks that install 0.2.0.
    """

    def __init__(self, sections: dict[str, list[str]], parent: str, earlier: list[str]) -> None:
        self.sections = sections
        self.earlier = earlier
        self.parent = parent
        self.pids: dict[str, int] = {}

    def earlier_release(self) -> Seen:
        """Install 0.2.0 as its guide describes, and run a service with `pinfold exec`."""
        Path("/etc/pinfold/config.d").mkdir(parents=True)
        Path("/etc/pinfold/config.d/test.yaml").write_text(f"enforcement:\n  parent: {self.parent}\n")
        ran = run_blocks(self.earlier)
        write_pod("old", '{limits: {cpu: "1", memory: 64Mi}}')
        until("the pod", pods)
        OLD_SERVICE.write_text(
            "[Unit]\nRequires=pinfold.service\n[Service]\n"
            "ExecStart=/opt/pinfold/bin/pinfold exec old main -- sh -c 'echo $$$$ > /run/old.pid; exec sleep 600'\n"
        )
        DROP_IN.parent.mkdir()
        DROP_IN.write_text("[Service]\nEnvironment=MINE=1\n")
        run("systemctl", "start", OLD_SERVICE.name)
        return {"installed": ran, "version": installed_version(), **self._old_service()}

    def _old_service(self) -> Seen:
        pid = int(until("the service", lambda: Path("/run/old.pid").exists() and Path("/run/old.pid").read_text()))
        return {"pid": pid, "allowed": allowed(pid), "config": Path("/etc/pinfold/config.yaml").read_text()}

    def takeover(self) -> Seen:
        ran = follow(self.sections, "Upgrade the Debian package")
        seen = {"ran": ran, "version": installed_version(), **self._old_service(), "pods": pods()}
        seen["program"] = Path(f"/proc/{main_pid()}/cmdline").read_text().split("\0")[:3]
        seen["unit"] = unit("FragmentPath", "DropInPaths", "UnitFileState")
        Path("/run/old.pid").unlink()
        run("systemctl", "restart", OLD_SERVICE.name)
        return {**seen, "restarted": self._old_service()}

    def remove(self) -> Seen:
        ran = run_blocks(self.sections["Remove the Debian package"][:1])
        seen = {"ran": ran, **self._old_service(), "left": list_traces()}
        seen["environment"] = run("find", "/opt/pinfold").stdout.split()
        run("systemctl", "stop", OLD_SERVICE.name)
        OLD_SERVICE.unlink()
        Path("/etc/pinfold/manifests/old.yaml").unlink()
        return seen

    def program(self) -> Seen:
        ran = follow(self.sections, "2. Install the package")
        Path("/root/click.py").write_text("raise SystemExit('imported from PYTHONPATH')\n")
        isolated = run("kubectl-pinfold", "--help", env={**os.environ, "PYTHONPATH": "/root"})
        modules = list(Path("/usr/lib/pinfold/site-packages/pinfold/commands").glob("*.py"))
        uncompiled = [path.name for path in modules if not Path(cache_from_source(str(path))).exists()]
        return {"ran": ran, "plugin": isolated.stdout, "modules": len(modules), "uncompiled": uncompiled}

    def verify(self) -> Seen:
        done = run("systemd-analyze", "verify", "--man=no", UNIT, PLUGIN_UNIT)
        return {"code": done.returncode, "said": done.stdout}

    def start(self) -> Seen:
        ran = follow(self.sections, "3. Check the agent")
        facts = unit("ActiveState", "UnitFileState", "StatusText", "WatchdogUSec", "NRestarts")
        return {"ran": ran, "unit": facts, "failed": self._failed()}

    def readiness(self) -> Seen:
        """Suspend the agent during startup, and record the unit's state before and after it sends READY."""
        run("systemctl", "stop", UNIT)
        run("systemctl", "start", "--no-block", UNIT)
        pid = until("a process", main_pid, pause=0)
        os.kill(pid, signal.SIGSTOP)
        time.sleep(1)
        held = unit("ActiveState", "SubState", "StatusText")
        listens = is_listening(SOCKET)
        diagnosis = diagnose()
        os.kill(pid, signal.SIGCONT)
        until("active", lambda: unit("ActiveState")["ActiveState"] == "active", pause=0)
        return {
            "held": held,
            "doctor": diagnosis,
            "listens while held": listens,
            "listens when active": is_listening(SOCKET),
            "unit": unit("StatusText", "NRestarts", "NotifyAccess"),
        }

    def security(self) -> Seen:
        done = run("systemd-analyze", "security", "--no-pager", "--threshold=30", UNIT)
        verdict = next((line for line in done.stdout.splitlines() if "Overall exposure level" in line), "")
        rows = json.loads(run("systemd-analyze", "security", "--no-pager", "--json=short", UNIT).stdout)
        opened = [row["json_field"] for row in rows if row.get("exposure")]
        return {"code": done.returncode, "verdict": verdict, "open": opened}

    def sandbox(self) -> Seen:
        """Record the capabilities, mounts and directory permissions of the running agent."""
        pid = main_pid()
        facts = dict(line.split(":\t", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        mounts = [line.split() for line in Path(f"/proc/{pid}/mountinfo").read_text().splitlines()]
        options = {mount[4]: mount[5].split(",")[0] for mount in mounts}
        return {
            "status": {key: facts[key].strip() for key in ("CapEff", "CapBnd", "NoNewPrivs", "Seccomp", "Uid", "Gid")},
            "mounts": options,
            "directories": {
                str(path): f"{path.stat().st_mode & 0o7777:o} {path.owner()}:{path.group()}"
                for path in (SOCKET.parent.parent, SOCKET.parent, SOCKET, STATE.parent, CONFIG.parent.parent)
            },
        }

    def first_pod(self) -> Seen:
        ran = follow(self.sections, "Write a pod manifest", lambda: until("the pod", lambda: "web" in pods()))
        return {"ran": ran, "pods": pods()}

    def device_plugin(self) -> Seen:
        """Start the plugin's unit, and leave it running for the purge."""

        def plugin_pid() -> str:
            return run("systemctl", "show", "--value", "--property=MainPID", PLUGIN_UNIT).stdout.strip()

        seen: Seen = {"ran": follow(self.sections, "Under systemd"), "first": plugin_pid()}
        run("systemctl", "restart", UNIT)
        seen["after the agent's restart"] = plugin_pid()
        Path("/var/lib/kubelet/device-plugins/pinfold/tokens").write_bytes(b"\n\x05\n\x030-0")
        os.kill(int(seen["first"]), signal.SIGKILL)
        seen["advertised"] = run("/usr/lib/pinfold/bin/python3", "/job/device_plugin.py").stdout
        seen["after a kill"] = plugin_pid()
        facts = dict(line.split(":", 1) for line in Path(f"/proc/{plugin_pid()}/status").read_text().splitlines())
        return {**seen, "capabilities": int(facts["CapEff"], 16), "kibibytes": int(facts["VmHWM"].split()[0])}

    def exec(self) -> Seen:
        return {"ran": follow(self.sections, "Run a command in a pod")}

    def units(self) -> Seen:
        """Run units.py with the installed Python."""
        done = run("/usr/lib/pinfold/bin/python3", "/job/units.py")
        if done.returncode != 0:
            return {"error": done.stdout}
        seen: Seen = json.loads(done.stdout)
        return seen

    def client(self) -> Seen:
        run("useradd", "--system", "--no-create-home", "exporter")
        before = run("runuser", "-u", "exporter", "--", "pinfold", "podresources", "check")
        ran = follow(self.sections, "Grant access to a host user")
        return {"ran": ran, "before": before.stdout, "control": self._as_exporter("pinfold", "status")}

    def groups(self) -> Seen:
        """Give each socket another group, and let a member of each group try all sockets and files."""
        ran = follow(self.sections, "Give a socket its own group")
        for group in ("watchers", "guests"):
            run("groupadd", "--system", group)
        config = CONFIG.with_name("groups.yaml")
        client = f"{{socket: {SOCKET.with_name('guests.sock')}, group: guests}}"
        config.write_text(f"nodeService: {{group: watchers}}\npodResources: {{clients: {{guests: {client}}}}}\n")
        with capture_journal() as lines:
            run("systemctl", "restart", UNIT)
        override("[Service]\nSupplementaryGroups=watchers guests\n")
        run("systemctl", "restart", UNIT)
        paths = [
            str(path) for top in (SOCKET.parent.parent, STATE.parent) for path in top.rglob("*") if not path.is_dir()
        ]
        seen: Seen = {"ran": ran, "not a member": str(lines), "doctor": run("pinfold", "doctor").stdout, "usable": {}}
        for group in ("monitoring", "watchers", "guests", "pinfold", "nogroup"):
            tried = run("python3", "-c", LIST_USABLE, *paths, user="nobody", group=group, extra_groups=[])
            seen["usable"][group] = tried.stdout.split()
        SOCKET.parent.chmod(0o750)
        seen["doctor with a closed directory"] = run("pinfold", "doctor").stdout
        for path in (config, CONFIG.with_name("group.yaml"), DROP_IN.with_name("group.conf")):
            path.unlink()
        override("")
        run("systemctl", "restart", UNIT)
        return seen

    def _as_exporter(self, *command: str) -> str:
        return run("runuser", "-u", "exporter", "--", *command).stdout

    def enforcement(self) -> Seen:
        """Record the affinity of processes that the sandboxed agent has pinned."""
        (Path("/etc/pinfold/manifests") / "web.yaml").unlink()
        write_pod("shared", "{}")
        until("the pods", lambda: pods().keys() == {"shared"})
        self.pids["shared"] = start_in("shared")
        before = allowed(self.pids["shared"])
        write_pod("pinned", '{limits: {cpu: "1", memory: 64Mi}}')
        until("the pods", lambda: pods().keys() == {"shared", "pinned"})
        self.pids["pinned"] = start_in("pinned")
        until("the shared process to leave", lambda: allowed(self.pids["shared"]) != before)
        groups = [Path(path) for path, _, _ in os.walk("/sys/fs/cgroup") if f"/{self.parent}/" in f"{path}/"]
        return {
            "before": before,
            "now": self._allowed(),
            "pods": pods(),
            "cgroup modes": [f"{path.stat().st_mode & 0o777:o}" for path in groups],
            "status text": unit("StatusText"),
        }

    def _allowed(self) -> dict[str, str]:
        return {name: allowed(pid) for name, pid in self.pids.items()}

    def reload(self) -> Seen:
        before = status()["policy"]
        with capture_journal() as entries:
            ran = follow(self.sections, "Change the configuration")
        return {
            "ran": ran,
            "before": before,
            "after": status()["policy"],
            "unit": unit("ActiveState", "StatusText", "NRestarts"),
            "journal": entries,
        }

    def broken_reload(self) -> Seen:
        before = status()["policy"]
        CONFIG.write_text("reservedSystemCPUs: '999'\n")
        with capture_journal() as entries:
            done = run("systemctl", "reload", UNIT)
        seen = {
            "code": done.returncode,
            "unit": unit("ActiveState", "StatusText", "NRestarts"),
            "before": before,
            "after": status()["policy"],
            "allowed": self._allowed(),
            "journal": entries,
        }
        CONFIG.unlink()
        seen["fixed"] = run("systemctl", "reload", UNIT).returncode
        seen["then"] = unit("ActiveState", "StatusText")
        return seen

    def stop(self) -> Seen:
        """Stop the unit, and start it again."""
        held, inode = STATE.read_bytes(), SOCKET.parent.stat().st_ino
        began = time.monotonic()
        run("systemctl", "stop", UNIT)
        seen = {
            "seconds": time.monotonic() - began,
            "unit": unit("ActiveState", "Result", "ExecMainStatus"),
            "same file": STATE.read_bytes() == held,
            "allowed": self._allowed(),
            "sockets": [path.name for path in SOCKET.parent.iterdir()],
            "doctor": diagnose(),
        }
        run("systemctl", "start", UNIT)
        return {**seen, "same directory": SOCKET.parent.stat().st_ino == inode, "again": self._after_restart()}

    def _after_restart(self) -> Seen:
        """Record the pods, affinities and state after a restart of the agent."""
        return {
            "pods": pods(),
            "allowed": self._allowed(),
            "listens": is_listening(SOCKET),
            "state": self._allocations(),
        }

    def _allocations(self) -> Seen:
        held = status()
        return {key: held[key] for key in ("generation", "epoch", "cpus", "pods") if key in held}

    def kill(self) -> Seen:
        """Kill the main process with SIGKILL."""
        held, inode, restarts = self._allocations(), SOCKET.parent.stat().st_ino, self._restarts()
        file = STATE.read_bytes()
        os.kill(main_pid(), signal.SIGKILL)
        until("a restart", lambda: self._restarts() > restarts)
        until("active", lambda: unit("ActiveState")["ActiveState"] == "active")
        return {
            "before": held,
            "again": self._after_restart(),
            "same file": STATE.read_bytes() == file,
            "same directory": SOCKET.parent.stat().st_ino == inode,
        }

    def _restarts(self) -> int:
        return int(unit("NRestarts")["NRestarts"])

    def watchdog(self) -> Seen:
        """Suspend the main process until the watchdog restarts it. The watchdog is shortened from 30 s to 4 s."""
        override("[Service]\nWatchdogSec=4s\n")
        run("systemctl", "restart", UNIT)
        time.sleep(5)  # a healthy agent keeps notifying the watchdog
        healthy = unit("ActiveState", "NRestarts")
        held = self._allocations()
        with capture_journal() as entries:
            os.kill(main_pid(), signal.SIGSTOP)
            until("a restart", lambda: self._restarts() > int(healthy["NRestarts"]))
            until("active", lambda: unit("ActiveState")["ActiveState"] == "active")
        override("")
        return {"healthy": healthy, "journal": entries, "before": held, "again": self._after_restart()}

    def wrong_at_start(self) -> Seen:
        """Start the unit with an invalid configuration, which restarting cannot fix."""
        run("systemctl", "stop", UNIT)
        CONFIG.write_text("cpuManagerPolicie: static\n")
        with capture_journal() as entries:
            done = run("systemctl", "start", UNIT)
            time.sleep(3)  # longer than RestartSec
        seen = {"code": done.returncode, "unit": unit("ActiveState", "SubState", "NRestarts", "ExecMainStatus")}
        CONFIG.unlink()
        seen["doctor"] = diagnose()
        seen["fixed"] = run("systemctl", "start", UNIT).returncode
        return {**seen, "journal": entries, "again": self._after_restart()}

    def restart_loop(self) -> Seen:
        """Start a unit whose program is missing. The pause between the attempts outlasts the diagnosis."""
        run("systemctl", "stop", UNIT)
        override("[Service]\nExecStart=\nExecStart=/missing/pinfold run\nRestartSec=1h\n")
        run("systemctl", "start", "--no-block", UNIT)
        until("a failed start", lambda: unit("SubState")["SubState"] == "auto-restart")
        diagnosis = diagnose()
        run("systemctl", "stop", UNIT)
        override("")
        run("systemctl", "start", UNIT)
        return {"doctor": diagnosis}

    def new_node(self) -> Seen:
        """Diagnose a node with an inactive unit and without a state directory."""
        run("systemctl", "stop", UNIT)
        hidden = STATE.parent.rename("/var/lib/hidden")
        diagnosis = diagnose()
        hidden.rename(STATE.parent)
        run("systemctl", "start", UNIT)
        return {"doctor": diagnosis}

    def refusal(self) -> Seen:
        """Add a pod that does not fit, and record the warning in the journal."""
        with capture_journal() as entries:
            write_pod("large", '{limits: {cpu: "4096", memory: 64Mi}}')
            until("the refusal", lambda: status()["refused"])
        return {"journal": entries, "all": journal("--boot")}

    def purge(self) -> Seen:
        OVERRIDE.unlink()
        OVERRIDE.parent.rmdir()
        ran = run_blocks(self.sections["Remove the Debian package"][1:])
        seen = {"ran": ran, "left": list_traces(), "group": run("getent", "group", "pinfold").stdout}
        return {**seen, "allowed": self._allowed(), "unit": unit("LoadState"), "failed": self._failed()}

    def _failed(self) -> str:
        return run("systemctl", "--failed", "--plain", "--no-legend").stdout


ORDER = (
    *("earlier_release", "takeover", "remove"),
    *("program", "verify", "start", "readiness", "security", "sandbox", "first_pod"),
    *(
        "device_plugin",
        "exec",
        "units",
        "client",
        "groups",
        "enforcement",
        "reload",
        "broken_reload",
        "stop",
        "kill",
        "watchdog",
        "wrong_at_start",
    ),
    *("restart_loop", "new_node", "refusal", "purge"),
)


def make_cgroups_writable() -> None:
    """Remount the cgroup v1 controllers writable, as on a real node. systemd-nspawn mounts them read-only."""
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, where, kind, options = line.split()[:4]
        if kind == "cgroup" and options.split(",")[0] == "ro":
            run("mount", "-o", "remount,bind,rw", where)


def main() -> None:
    job = json.loads(Path("/job/install.json").read_text())
    os.environ["PIP_NO_INDEX"], os.environ["PIP_FIND_LINKS"] = "1", "/wheels"
    os.environ["PATH"] = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    make_cgroups_writable()
    HOME.mkdir()
    for file in Path("/dist").iterdir():
        (HOME / file.name).symlink_to(file)
    Path("/etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";\n')
    steps = Steps(job["sections"], job["parent"], job["earlier"])
    seen: dict[str, Seen] = {}
    for name in ORDER:
        began = time.monotonic()
        try:
            seen[name] = getattr(steps, name)()
        except Exception:  # noqa: BLE001 - later steps may still succeed
            seen[name] = {"error": traceback.format_exc(), "journal": journal("--boot", "--lines=30")}
        seen[name]["took"] = round(time.monotonic() - began, 2)
        Path("/out/seen.json").write_text(json.dumps(seen, indent=1))


if __name__ == "__main__":
    main()

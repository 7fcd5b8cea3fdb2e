"""The steps of `test_patterns.py` in the container: `systemctl stop 'pinfold*'` beside each kind of workload."""

import signal
import subprocess
from pathlib import Path

from pinfold.pins.stop_guards import list_guards, remove_guards
from tests.systemd.evictions import host
from tests.systemd.evictions.host import DAEMON, PINFOLD, UNITS, pinfold, run, systemctl, until

PARENT = Path("/job/parent").read_text()
TOP = PARENT.replace("-", "_")
BOX = f"{TOP}-pin.box.slice"


def list_own_units():
    rows = systemctl("list-units", "--plain", "--no-legend", "--type=slice,scope", "pinfold*").stdout.splitlines()
    return sorted(row.split()[0] for row in rows)


def list_own_files():
    return run("find", "/etc/systemd", "/run/systemd", "-name", "pinfold*.s[lc]*", "-not", "-type", "l").stdout.split()


def read_processes():
    """Return the processes in pinfold's slices."""
    return sorted(
        pid for path in Path("/sys/fs/cgroup").glob("pinfold*/**/cgroup.procs") for pid in path.read_text().split()
    )


def use_patterns():
    seen = {"before": read_processes(), "after": [], "agent": []}
    for verb in ("restart", "try-restart", "stop"):
        pid = systemctl("show", "--value", "--property=MainPID", "pinfold").stdout
        systemctl(verb, "pinfold*")
        seen["agent"].append(systemctl("show", "--value", "--property=MainPID", "pinfold").stdout != pid)
        seen["after"].append(read_processes())
    systemctl("reset-failed")
    systemctl("start", "pinfold")
    return seen


def start_transient_workloads():
    run("systemd-run", "--unit=box", f"--slice={BOX}", "sleep", "infinity")
    host.request("job", 1)
    until(lambda: any(pod["name"] == "job" for pod in host.status()["pods"]), "the pod")
    subprocess.Popen([*PINFOLD, "exec", "job", "main", "--", "sh", "-c", "echo > /run/job; exec sleep infinity"])
    until(Path("/run/job").exists, "the command")


def interrupted():
    Path("/etc/pinfold/config.d").mkdir()
    Path("/etc/pinfold/config.d/parent.yaml").write_text(f"enforcement: {{parent: {PARENT}}}")
    host.write_unit(
        "db.service", body=f"{DAEMON}\nExecStop=/bin/sh -c 'kill -0 $MAINPID && echo >> /out/stops'", enabled=True
    )
    host.install()
    command = subprocess.Popen([*PINFOLD, "pin", "db", "--cpu=1"])
    while command.poll() is None and not (host.MANIFESTS / "pin-db.yaml").exists():
        pass
    command.send_signal(signal.SIGHUP)
    seen = {"code": command.wait(), "pods": host.status()["pods"], "slice": systemctl("show", "-PSlice", "db").stdout}
    until(lambda: not any("pin." in unit for unit in list_own_units()), "the removal of the slice")
    return {**seen, "files": [path for path in list_own_files() if "pin." in path]}


def pinned():
    said = [pinfold("pin", "db", "--cpu=1"), pinfold("pin", "--container", "box", "--cpu=1")]
    systemctl("start", "db")
    start_transient_workloads()
    return {"said": said, **use_patterns()}


def nested():
    """Create and remove a slice inside a pin, as Podman does for a pod."""
    name = BOX.replace(".slice", "-libpod_pod_1.slice")
    return {"codes": [systemctl(verb, name).returncode for verb in ("start", "stop")]}


def upgraded():
    remove_guards(list_guards(UNITS))
    systemctl("daemon-reload")
    seen = {"guard before": systemctl("show", "-PRefuseManualStop", BOX).stdout}
    seen["said"] = run(host.PINFOLD[0], "-m", "pinfold.tools.installation.guards").stdout
    systemctl("daemon-reload")
    return seen | use_patterns()


def released():
    systemctl("stop", "box")
    systemctl("kill", f"{TOP}-*.scope")
    host.request("job", 0)
    pinfold("unpin", "--container", "box")
    until(lambda: host.settle() is not None and len(list_own_units()) == 2, "the removal of the slices")
    seen = {"units": list_own_units(), "files": [path for path in list_own_files() if "box" in path or "pod" in path]}
    pinfold("pin", "--container", "box", "--cpu=1")
    return {**seen, "failed": systemctl("--failed", "--no-legend").stdout}


def rebooted():
    until(lambda: host.read_states(["db.service"])["db.service"] == "active" and host.status(), "the boot")
    start_transient_workloads()
    return {"stops": len(Path("/out/stops").read_text()), **use_patterns()}


def removed():
    systemctl("stop", "box")
    systemctl("kill", f"{TOP}-*.scope")
    until(lambda: len(read_processes()) == 1, "the end of the command")
    before, said = read_processes(), pinfold("uninstall", "--apply")
    return {
        "said": said,
        "before": before,
        "after": read_processes(),
        "units": list_own_units(),
        "files": list_own_files(),
    }


BOOTS = ((interrupted, pinned, nested, upgraded, released), (rebooted, removed))

"""Guest steps for `test_kubelet.py`: static pods of a standalone kubelet, on containerd with NRI and the systemd driver."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.node_vm.guest import CGROUP, JOB, install_unit, properties, run_steps, sh, status, until

IMAGE = "localhost/busybox:1"  # also the sandbox image
MANIFESTS = Path("/etc/kubernetes/manifests")
# The timeouts here and in containerd's configuration are raised for emulated CPUs.
CONFIG = """\
cpuManagerPolicy: static
reservedSystemCPUs: "0-1"
memoryManagerPolicy: Static
reservedMemory: [{numaNode: 0, limits: {memory: 100Mi}}]
topologyManagerPolicy: single-numa-node
sources:
  manifests: null
  kubelet: {url: "http://127.0.0.1:10255", timeoutSeconds: 60}
enforcement:
  nri: {waitSeconds: 10}
"""
FILES = {
    "/etc/containerd/config.toml": f"""\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{IMAGE}"
  disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
  options = {{SystemdCgroup = true}}
[plugins."io.containerd.nri.v1.nri"]
  disable = false
  plugin_registration_timeout = "60s"
  plugin_request_timeout = "60s"
[timeouts]
  "io.containerd.timeout.shim.cleanup" = "60s"
  "io.containerd.timeout.shim.load" = "60s"
  "io.containerd.timeout.task.state" = "60s"
""",
    "/etc/cni/net.d/loopback.conf": '{"cniVersion": "1.0.0", "name": "lo", "type": "loopback"}',
    "/var/lib/kubelet/config.yaml": f"""\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: systemd
staticPodPath: {MANIFESTS}
address: 127.0.0.1
readOnlyPort: 10255
enableServer: false
authentication: {{webhook: {{enabled: false}}}}
authorization: {{mode: AlwaysAllow}}
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: {{memory.available: 100Mi}}
""",
    "/etc/systemd/system/containerd.service": """\
[Service]
Type=notify
ExecStartPre=/sbin/modprobe overlay
ExecStart=/usr/local/bin/containerd
Environment=GOMAXPROCS=2
Delegate=yes
KillMode=process
TimeoutStartSec=600
[Install]
WantedBy=multi-user.target
""",
    "/etc/systemd/system/kubelet.service": """\
[Unit]
After=containerd.service
[Service]
ExecStart=/usr/local/bin/kubelet --config=/var/lib/kubelet/config.yaml
Environment=GOMAXPROCS=2
Restart=always
[Install]
WantedBy=multi-user.target
""",
}
# Shell builtins only, so that the first process reads its own affinity before anything else happens.
PROGRAM = """\
while read key value; do
  case $key in Cpus_allowed_list:) cpus=$value;; Mems_allowed_list:) mems=$value;; esac
done < /proc/self/status
read quota period < /sys/fs/cgroup/cpu.max
read boot < /proc/sys/kernel/random/boot_id
echo "$boot $CONTAINER cpus=$cpus mems=$mems quota=$quota"
exec sleep 100000
"""


def run(*command: str) -> None:
    done = sh(*command)
    assert done["code"] == 0, (command, done)


def guaranteed(cpu: str) -> dict[str, Any]:
    return {"limits": {"cpu": cpu, "memory": "64Mi"}}


def create_pod(name: str, **resources: dict[str, Any]) -> None:
    """Create a pod with one container for each keyword, and wait until they all run."""
    containers = [
        {
            "name": container,
            "image": IMAGE,
            "imagePullPolicy": "Never",
            "command": ["sh", "-c", PROGRAM],
            "env": [{"name": "CONTAINER", "value": container}],
            "resources": sizes,
        }
        for container, sizes in resources.items()
    ]
    spec = {"hostNetwork": True, "terminationGracePeriodSeconds": 1, "containers": containers}
    hidden = MANIFESTS / f".{name}"
    hidden.write_text(json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}))
    hidden.rename(MANIFESTS / f"{name}.json")
    until(lambda: printed().keys() >= resources.keys(), f"the output of {name}", interval=1)


def printed() -> dict[str, dict[str, str]]:
    """What each container printed when it started in this boot."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return {
        name: dict(field.split("=") for field in fields.split())
        for log in sorted(Path("/var/log/pods").glob("*/*/*.log"), reverse=True)
        for name, fields in re.findall(rf"{boot} (\w+) (.*)\n", log.read_text())
    }


def running() -> dict[str, dict[str, str]]:
    """What the kernel allows the process of each container now."""
    found = {}
    for scope in (CGROUP / "kubepods.slice").rglob("cri-containerd-*.scope"):
        for pid in (scope / "cgroup.procs").read_text().split():
            if name := re.search(r"\bCONTAINER=(\w+)", Path(f"/proc/{pid}/environ").read_text()):
                allowed = dict(re.findall(r"(\w+)_allowed_list:\t(.*)", Path(f"/proc/{pid}/status").read_text()))
                quota = (scope / "cpu.max").read_text().split()[0]
                found[name[1]] = {"pid": pid, "cpus": allowed["Cpus"], "mems": allowed["Mems"], "quota": quota}
    return found


def running_when(settled: Callable[[dict[str, dict[str, str]]], bool], what: str) -> Any:
    def check() -> Any:
        now = running()
        assert settled(now), now
        return now

    return until(check, what, interval=1)


def log_count(text: str) -> int:
    return int(sh("journalctl", "--boot", "--unit=pinfold", "--output=cat")["said"].count(text))


def raise_assumed_nri_timeout() -> None:
    """containerd 1.7 does not report its plugin_request_timeout, so pinfold assumes 2 s and holds a container for 1 s at most.

    Emulated CPUs can miss that. Only this constant differs from the wheel; tests/e2e covers the real deadline.
    """
    module = Path("/opt/pinfold/site/agent/formats/nri.py")
    text, count = re.subn(r"(?m)^_DEFAULT_TIMEOUT_MS = \w+", "_DEFAULT_TIMEOUT_MS = 60_000", module.read_text())
    assert count == 1, f"{module} no longer defines _DEFAULT_TIMEOUT_MS"
    module.write_text(text)


def start() -> Any:
    for program in ("kubelet", "containerd", "containerd-shim-runc-v2"):
        shutil.copy(JOB / program, "/usr/local/bin")
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    MANIFESTS.mkdir(parents=True)
    raise_assumed_nri_timeout()
    ran = install_unit(CONFIG)
    run("systemctl", "enable", "--now", "containerd", "kubelet", "pinfold")
    run(str(JOB / "ctr"), "--namespace=k8s.io", "images", "import", str(JOB / "busybox.tar"))
    until(lambda: status()["ready"] and log_count("NRI is connected"), "the kubelet and NRI", interval=2)
    return {"ran": ran, **properties("pinfold", "ActiveState", "NRestarts")}


def pods() -> Any:
    create_pod("web", web={"requests": {"cpu": "100m"}, "limits": {"cpu": "900m"}})
    create_pod("db", db=guaranteed("2"))
    create_pod("cache", cache=guaranteed("2"), proxy=guaranteed("900m"))
    create_pod("batch", batch={})
    now = running_when(
        lambda now: len(now) == 5 and now["proxy"]["cpus"] == now["web"]["cpus"], "the proxy in the shared pool"
    )
    return {"printed": printed(), "running": now}


def restarts() -> Any:
    run("systemctl", "stop", "pinfold")
    run("systemctl", "daemon-reload")
    reloaded, connected = running(), log_count("NRI is connected")
    run("systemctl", "start", "pinfold")
    until(lambda: status()["ready"] and log_count("NRI is connected") > connected, "the new agent", interval=2)
    return {"daemon-reload without the agent": reloaded, "restart of the agent": running()}


def delete() -> Any:
    before = running()["web"]["cpus"]
    (MANIFESTS / "db.json").unlink()
    return running_when(
        lambda now: before not in {now[name]["cpus"] for name in ("web", "batch", "proxy")}, "a larger shared pool"
    )


def after_reboot() -> Any:
    def settled(now: dict[str, dict[str, str]]) -> bool:
        shared, cache = {now[name]["cpus"] for name in ("web", "batch", "proxy")}, now["cache"]
        pinned = "0-7" not in {*shared, cache["cpus"]} and cache["mems"] != "0-1" and cache["quota"] == "max"
        return pinned and len(shared) == 1

    until(lambda: len(printed()) >= 4, "the output of all containers", interval=2)
    now = running_when(settled, "pinned containers")
    return {"printed": printed(), "running": now, **properties("pinfold", "ActiveState", "NRestarts")}


if __name__ == "__main__":
    run_steps([start, pods, restarts, delete], [after_reboot])

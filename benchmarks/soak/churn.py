"""The random actions that the soak test performs on a running agent."""

import random
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from benchmarks.soak.neighbours import DEVICE, Neighbours
from benchmarks.soak.runtime import Runtime
from benchmarks.soak.troubles import DISK_TROUBLES, Troubles
from pinfold.model.pod import QOSClass
from tests.harness.agents import Agent, pod_text
from tests.support.kube.servers import pod

MOST_PODS = 25  # per pod source
_TOO_MANY_CPUS = "9000"
_MAX_EXEC_PROCESSES = 3  # concurrent `pinfold exec` processes

# action -> mean interval in seconds
RATES = {
    "pod added": 0.5,
    "pod deleted": 0.6,
    "pod is resized": 1.0,
    "container restarts": 2.0,
    "manifest added": 1.0,
    "manifest deleted": 1.2,
    "manifest is resized": 2.0,
    "manifest is broken": 15.0,
    "drift": 3.0,
    "neighbour restarts": 8.0,
    "reload": 20.0,
    "exec": 10.0,
    "fault": 15.0,
}
# prefix of a log event -> the actions that can cause it
CAUSES = {
    "admitted": ("pod added", "manifest added", "start"),
    "adopted": ("start",),
    "refused": ("manifest added", "manifest deleted", "pod deleted", "manifest is resized", "start", "reload"),
    "unplaced": ("pod added", "pod is resized", "neighbour restarts", "start"),
    "placed": ("pod added", "pod deleted", "manifest deleted"),
    "released": ("pod deleted", "manifest deleted", "start"),
    "terminating": ("pod deleted", "manifest deleted"),
    "waiting": ("pod added", "neighbour restarts"),
    "resize": ("pod is resized", "manifest is resized"),
    "manifest": ("manifest is broken", "start"),
    "pod source": ("neighbour restarts", "start"),
    "report": ("neighbour restarts", "start"),
    "event not written": ("neighbour restarts", "start"),
    "drift repaired": ("drift", "container restarts"),
    "started": ("start",),
    "stopped": ("start",),
    "exec": ("exec",),
    "state": (*DISK_TROUBLES, "start"),
    "decisions": (*DISK_TROUBLES, "start"),
    "the kubelet's files": (*DISK_TROUBLES, "start"),
    "the next decision": (*DISK_TROUBLES, "start"),
    "log lines dropped": ("log is not read",),
}


@dataclass
class Churn:
    """Performs random actions on an agent. Servers that it stops are restarted automatically.

    done: how often each action was performed.
    """

    agent: Agent
    neighbours: Neighbours
    runtime: Runtime | None
    rng: random.Random
    troubles: Troubles | None = None
    done: Counter[str] = field(default_factory=Counter)
    _pods: dict[str, dict[str, Any]] = field(default_factory=dict)
    _manifests: dict[str, str] = field(default_factory=dict)
    _exec_processes: list[subprocess.Popen[bytes]] = field(default_factory=list)
    _number: int = 0
    _restarting: list[threading.Thread] = field(default_factory=list)
    _fault_thread: threading.Thread | None = None

    def step(self, seconds: float) -> None:
        """Perform the actions that fall due in an interval of this length."""
        actions: dict[str, Callable[[], bool]] = {
            "pod added": self.add_pod,
            "pod deleted": self.delete_pod,
            "pod is resized": self._resize_pod,
            "container restarts": self._restart_container,
            "manifest added": self.add_manifest,
            "manifest deleted": self._delete_manifest,
            "manifest is resized": self._resize_manifest,
            "manifest is broken": self._break_manifest,
            "drift": lambda: self.runtime is not None and self.runtime.drift(self.rng),
            "neighbour restarts": self._restart_neighbour,
            "reload": self._reload,
            "exec": self._exec,
            "fault": self._inject_fault,
        }
        for name, act in actions.items():
            if self.rng.random() < seconds / RATES[name] and act():
                self.done[name] += 1

    def calm(self) -> None:
        """Wait until all servers are back and all injected faults are over, and stop the `pinfold exec` processes."""
        if self._fault_thread is not None:
            self._fault_thread.join()
        for thread in self._restarting:
            thread.join()
        for each in self._exec_processes:
            each.terminate()
        for each in self._exec_processes:
            each.wait(30)
        self._exec_processes.clear()
        (self.agent.manifests / "broken.yaml").unlink(missing_ok=True)

    def empty(self) -> None:
        """Delete every pod."""
        while self.delete_pod() or self._delete_manifest():
            pass

    # --- pods of the kubelet ---

    def add_pod(self) -> bool:
        if len(self._pods) >= MOST_PODS:
            return False
        self._number += 1
        name, devices = f"pod-{self._number}", int(self.rng.random() < 0.2)
        cpu = self.rng.choice(["1", "200m", "300m", "500m", ""])
        made = pod(name, 1, cpu)
        if devices:
            for amounts in made["spec"]["containers"][0]["resources"].values():
                amounts[DEVICE] = "1"
        self._pods[name] = made
        self._publish_running(made, cpu, devices=devices)
        return True

    def _publish_running(self, made: dict[str, Any], cpu: str, *, devices: int = 0) -> None:
        """Publish a pod with a running container of this size."""
        uid, name = made["metadata"]["uid"], made["metadata"]["name"]
        qos = QOSClass.GUARANTEED if cpu else QOSClass.BEST_EFFORT
        ident = self.runtime.container(uid, qos) if self.runtime is not None else f"{self._number:064x}"
        amounts = {"cpu": cpu, "memory": "64Mi"} if cpu else {}
        status = {
            "name": "main",
            "containerID": f"containerd://{ident}",
            "state": {"running": {}},
            "allocatedResources": amounts,
            "resources": {"requests": amounts, "limits": amounts},
        }
        made = {**made, "metadata": dict(made["metadata"])}
        made["status"] = {"phase": "Running", "qosClass": str(qos), "containerStatuses": [status]}
        self._pods[name] = made
        self.neighbours.put(made, devices=devices)

    @contextmanager
    def oversized_pod(self) -> Iterator[str]:
        """Run a pod that fits no machine for the duration of the block, and yield its name."""
        self._number += 1
        name = f"pod-{self._number}"
        self._publish_running(pod(name, 1, _TOO_MANY_CPUS), _TOO_MANY_CPUS)
        self.done["pod added"] += 1
        yield name
        self._remove_pod(name)
        self.done["pod deleted"] += 1

    def delete_pod(self) -> bool:
        if not self._pods:
            return False
        self._remove_pod(self.rng.choice(list(self._pods)))
        return True

    def _remove_pod(self, name: str) -> None:
        uid = self._pods.pop(name)["metadata"]["uid"]
        if self.runtime is not None:
            self.runtime.end(uid)
        self.neighbours.remove(uid, name)

    def _resize_pod(self) -> bool:
        small = [name for name, each in self._pods.items() if _cpu(each).endswith("m")]
        if not small:
            return False
        made, cpu = self._pods[self.rng.choice(small)], f"{self.rng.randint(1, 9)}00m"
        amounts = {**made["spec"]["containers"][0]["resources"]["limits"], "cpu": cpu}
        container = {**made["spec"]["containers"][0], "resources": {"requests": amounts, "limits": amounts}}
        self._publish_running({**made, "spec": {**made["spec"], "containers": [container]}}, cpu)
        return True

    def _restart_container(self) -> bool:
        if not self._pods:
            return False
        made = self._pods[self.rng.choice(list(self._pods))]
        self._publish_running(made, _cpu(made))
        return True

    # --- manifests ---

    def add_manifest(self) -> bool:
        if len(self._manifests) >= MOST_PODS:
            return False
        self._number += 1
        name, cpu = f"static-{self._number}", self.rng.choice(["1", "100m", "300m", ""])
        self._manifests[name] = cpu
        self.agent.manifest(name, pod_text(name, cpu))
        return True

    def _delete_manifest(self) -> bool:
        if not self._manifests:
            return False
        name = self.rng.choice(list(self._manifests))
        del self._manifests[name]
        self.agent.remove(name)
        return True

    def _resize_manifest(self) -> bool:
        small = [name for name, cpu in self._manifests.items() if cpu.endswith("m")]
        if not small:
            return False
        name, cpu = self.rng.choice(small), f"{self.rng.randint(1, 9)}00m"
        self._manifests[name] = cpu
        self.agent.manifest(name, pod_text(name, cpu))
        return True

    def _break_manifest(self) -> bool:
        """Create an invalid manifest, or remove it if it exists."""
        path = self.agent.manifests / "broken.yaml"
        if path.exists():
            path.unlink()
        else:
            path.write_text(f"a: [{self._number}")
        return True

    # --- the rest ---

    def _restart_neighbour(self) -> bool:
        """Stop a running server, and restart it after a random delay."""
        self._restarting = [thread for thread in self._restarting if thread.is_alive()]
        busy = {thread.name for thread in self._restarting}
        names = [name for name in self.neighbours.all if name not in busy]
        if not names:
            return False
        each = self.neighbours.all[self.rng.choice(names)]
        downtime = self.rng.choice([0.1, 1.0, 5.0, 15.0])

        def restart() -> None:
            each.stop()
            threading.Event().wait(downtime)
            each.start()

        thread = threading.Thread(target=restart, name=each.name, daemon=True)
        thread.start()
        self._restarting.append(thread)
        return True

    def _inject_fault(self) -> bool:
        """Inject a fault, unless one is already active."""
        if self.troubles is None or (self._fault_thread is not None and self._fault_thread.is_alive()):
            return False
        self._fault_thread = self.troubles.begin(self.rng)
        self.done[self._fault_thread.name] += 1
        return True

    def _reload(self) -> bool:
        self.agent.hang_up()
        return True

    def _exec(self) -> bool:
        """Start a process in a random manifest pod's container, stopping the oldest process if there are too many."""
        self._exec_processes = [each for each in self._exec_processes if each.poll() is None]
        if len(self._exec_processes) >= _MAX_EXEC_PROCESSES:
            self._exec_processes[0].send_signal(signal.SIGTERM)
        if not self._manifests or self.runtime is None:
            return False
        name = self.rng.choice(list(self._manifests))
        command = [
            *(sys.executable, "-m", "pinfold", "exec", "--socket", str(self.agent.directory / "control.sock")),
            *(name, "main", "--", "sleep", "30"),
        ]
        quiet = subprocess.DEVNULL
        self._exec_processes.append(subprocess.Popen(command, stdin=quiet, stdout=quiet, stderr=quiet))
        return True


def _cpu(made: dict[str, Any]) -> str:
    limits = made["spec"]["containers"][0]["resources"].get("limits", {})
    return str(limits.get("cpu", ""))

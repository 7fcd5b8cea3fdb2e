"""What a healthy node goes through, and then what another program does to it. The agent is scraped after each step.

This runs in the namespaces of `benchmarks.large_node`. Each scrape stands for one minute.
"""

import json
import urllib.request
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.large_node import kernel
from benchmarks.large_node.kubelet import Kubelet
from benchmarks.large_node.node import CONFIG, running_agent, running_kubelet
from benchmarks.large_node.options import Options
from benchmarks.large_node.pods import APP, SIDECAR, Pod, burstable_pod, fractional_pod, pinned_pod
from pinfold.daemon.control.client import CONTROL_SOCKET, ControlClient
from pinfold.model.cpuset import CPUSet
from tests.harness.agents import PATIENCE_SECONDS
from tests.harness.scraping import samples
from tests.harness.waiting import wait_until

SCRAPES = "scrapes.json"  # the scrapes of each phase; null while no agent runs
FOREIGN_WRITES = 4  # of each kind; the fewest that raise the alert
_PORT = 9557


def record_history(options: Options, log: Path) -> None:
    """Run the history, and write its scrapes beside the log."""
    with running_kubelet(options, ()) as (kubelet, url):
        Path(kernel.MACHINE, "proc/stat").unlink()  # its idle times never grow, which would count as interference
        history = _History(kubelet)
        with running_agent(options, kubelet, url, log):
            history.begin("starts")
            history.start_pods()
            history.restart_container("pinned-db")
            history.reload()
        history.scrapes["agent down"] = [None]
        with running_agent(options, kubelet, url, log):
            history.begin("resizes")
            history.resize_pods()
            history.begin("outage")
            history.lose_api_server()
            history.begin("recovery")
            history.regain_api_server()
            history.begin("foreign quotas")
            history.overwrite("cpu.max", "77000 100000")
            history.begin("foreign cpusets")
            history.overwrite(kernel.CPUS, "0-95")
    log.with_name(SCRAPES).write_text(json.dumps(history.scrapes))


class _History:
    """The steps. Each ends when the agent has handled it."""

    def __init__(self, kubelet: Kubelet) -> None:
        self.scrapes: dict[str, list[str | None]] = {}
        self._kubelet = kubelet
        self._control = ControlClient(CONTROL_SOCKET, timeout_seconds=PATIENCE_SECONDS)
        self._pods: dict[str, Pod] = {}
        self._phase: list[str | None] = []

    def begin(self, phase: str) -> None:
        self._phase = self.scrapes[phase] = []

    def scrape(self) -> None:
        self._check_cgroups()
        with urllib.request.urlopen(f"http://127.0.0.1:{_PORT}/metrics", timeout=PATIENCE_SECONDS) as response:
            self._phase.append(response.read().decode())

    def start_pods(self) -> None:
        meshed = Pod("meshed", True, {SIDECAR: 200, APP: 2000})
        budget = Pod("budget", True, {APP: 2000, "proxy": 500}, pod_level_cpus=4)
        for pod in (pinned_pod("db"), meshed, budget, fractional_pod("api"), burstable_pod("web"), pinned_pod("job")):
            self._pods[pod.name] = pod
            self._kubelet.run_pod(pod)
            self.scrape()

    def restart_container(self, name: str) -> None:
        runtime, old = self._kubelet.runtime, self._pods[name]
        new = self._pods[name] = replace(old, restarts=old.restarts + 1)
        runtime.stop_container(old, APP)
        assert runtime.create_container(new, APP)
        runtime.start_container(new, APP)
        self._kubelet.update_status(new)
        self.scrape()

    def reload(self) -> None:
        config = json.loads(CONFIG.read_text())
        config["enforcement"]["periodSeconds"] = 9
        CONFIG.write_text(json.dumps(config))
        assert self._control.call("reload", {})["applied"] == ["enforcement.periodSeconds"]
        self.scrape()

    def resize_pods(self) -> None:
        self.scrape()
        for millis in (6000, 2000, 500, 600, 1000, 1500, 4000):
            self._resize("pinned-db", {APP: millis})
        self._resize("pinned-db", memory_mib=512)
        self._resize("pinned-db", {APP: 3000}, memory_mib=256)
        for millis in (300, 1000, 200):
            self._resize("meshed", {SIDECAR: millis})
        self._resize("budget", pod_level_cpus=6)
        self._resize("budget", {APP: 3000}, pod_level_cpus=5)
        for millis in (700, 2000, 500):
            self._resize("fractional-api", {APP: millis})
        self._resize("burstable-web", {APP: 400})
        self.restart_container("pinned-db")

    def _resize(self, name: str, cpu_millis: dict[str, int] | None = None, **sizes: int) -> None:
        """The agent reads each new quota before any source reports the resize, which is the worst order."""
        old = self._pods[name]
        new = self._pods[name] = replace(old, cpu_millis={**old.cpu_millis, **(cpu_millis or {})}, **sizes)
        generation = self._read_status()["generation"]
        self._kubelet.apply_resize(old, new, after_write=self._check_cgroups)
        self._kubelet.update_status(new)
        wait_until(lambda: self._read_status()["generation"] > generation, f"the resize to {new}", interval=0.05)
        self.scrape()
        if exclusive := new.exclusive_cpus(APP):
            quota = kernel.read(f"{new.cgroup(APP)}/cpu.max")
            assert (len(_read_cpus(new)), quota) == (exclusive, "max 100000"), new

    def lose_api_server(self) -> None:
        """A pod ends meanwhile, so there is something to report. Each of three scrapes has further failures."""
        self._kubelet.api.set_available(is_available=False)
        self._kubelet.delete_pod(self._pods.pop("pinned-job"))
        for _ in range(3):
            _wait_for_failed_report()
            self.scrape()

    def regain_api_server(self) -> None:
        def has_recovered() -> bool:
            status = self._read_status()
            return status["ready"] and not status["problems"]

        self._kubelet.api.set_available(is_available=True)
        wait_until(has_recovered, lambda: self._read_status()["problems"], interval=0.2)
        self.scrape()

    def overwrite(self, file: str, text: str) -> None:
        """Another program keeps writing a file of a pinned container."""
        path = f"{self._pods['pinned-db'].cgroup(APP)}/{file}"
        wanted, repairs = kernel.read(path), _sum("pinfold_drift_repairs_total")
        for _ in range(FOREIGN_WRITES):
            kernel.write(path, text)
            self._check_cgroups()
            assert kernel.read(path) == wanted

        def is_counted() -> bool:
            self._check_cgroups()
            return _sum("pinfold_drift_repairs_total") >= repairs + FOREIGN_WRITES

        wait_until(is_counted, f"the repairs of {file}", interval=1.0)
        self.scrape()

    def _read_status(self) -> Mapping[str, Any]:
        return self._control.call("status", {"cached": True})

    def _check_cgroups(self) -> None:
        self._control.call("look", {})


def _read_cpus(pod: Pod) -> CPUSet:
    return CPUSet.parse(kernel.read(f"{pod.cgroup(APP)}/{kernel.CPUS}.effective"))


def _wait_for_failed_report() -> None:
    failures = _sum("pinfold_report_failures_total")
    wait_until(lambda: _sum("pinfold_report_failures_total") > failures, "a failed report", interval=0.2)


def _sum(metric: str) -> float:
    return sum(sample.value for sample in samples(_PORT, metric))

"""The scenario of the benchmark `idle`: the agent starts, pods are replaced, and then nothing changes."""

import json
import time
import urllib.request
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.daemon.big_node import TIMEOUT_SECONDS, precise_cpu_ms, resident_mib, switches
from benchmarks.harness.problems import WrongResultError
from benchmarks.large_node import kernel
from benchmarks.large_node.host import counting_idle_time
from benchmarks.large_node.kubelet import Kubelet
from benchmarks.large_node.node import Node, running_agent, running_kubelet
from benchmarks.large_node.options import Options
from benchmarks.large_node.pods import INIT, Pod, burstable_pod, fractional_pod, pinned_pod
from benchmarks.large_node.write_watch import applying_writes
from pinfold.daemon.control.client import CONTROL_SOCKET, ControlClient
from pinfold.model.cpuset import CPUSet

USAGE = "usage.json"

_METRICS = "http://127.0.0.1:9560/metrics"
# The chart's probes, and a usual scrape interval.
_REQUEST_PERIODS = {"http://127.0.0.1:9557/readyz": 5, "http://127.0.0.1:9557/livez": 10, _METRICS: 30}


@dataclass(frozen=True, slots=True)
class Usage:
    """What one agent has used. Anonymous memory is the part of the resident memory that no other process can share."""

    resident_mib: float
    anonymous_mib: float
    peak_mib: float
    cpu_percent: float
    wake_ups_per_second: float


def measure_idle_agent(options: Options, log: Path, *, settle_seconds: int, idle_seconds: int) -> None:
    """Run the scenario, and write the agent's usage beside its log. Raises CannotRunError or WrongResultError."""
    size = options.size
    pinned = [pinned_pod(str(number)) for number in range(size.pinned_pods)]
    fractional = [fractional_pod(str(number)) for number in range(size.fractional_pods)]
    burstable = [burstable_pod(str(number)) for number in range(size.burstable_pods)]
    with ExitStack() as stack:
        kubelet, url = stack.enter_context(running_kubelet(options, [*pinned, *fractional, *burstable]))
        stack.enter_context(counting_idle_time(size))
        with applying_writes():
            node = Node(kubelet, stack.enter_context(running_agent(options, kubelet, url, log)))
            _wait_until_enforced(node, [*pinned, *fractional, *burstable])
            for number in range(size.arrivals):
                _replace_oldest(kubelet, pinned, pinned_pod(f"new-{number}"))
                _replace_oldest(kubelet, burstable, burstable_pod(f"new-{number}"))
                _get(_METRICS)
            pods = [*pinned, *fractional, *burstable]
            _wait_until_enforced(node, pods)
        _send_periodic_requests(settle_seconds)
        usage = _measure_usage(node.agent.pid, idle_seconds)
        _check_status(pods)
        if fault := _find_wrong_cpuset(pods):
            raise WrongResultError(fault)
    log.with_name(USAGE).write_text(json.dumps(asdict(usage)))


def _wait_until_enforced(node: Node, pods: Sequence[Pod]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    node.settle()
    while fault := _find_wrong_cpuset(pods):
        if time.monotonic() > deadline:
            raise WrongResultError(fault)
        node.settle()


def _replace_oldest(kubelet: Kubelet, pods: list[Pod], new: Pod) -> None:
    kubelet.delete_pod(pods.pop(0))
    kubelet.run_pod(new)
    pods.append(new)


def _measure_usage(pid: int, seconds: int) -> Usage:
    began, cpu_ms_before, (wake_ups_before, _) = time.monotonic(), precise_cpu_ms(pid), switches(pid)
    _send_periodic_requests(seconds)
    ended, cpu_ms_after, (wake_ups_after, _) = time.monotonic(), precise_cpu_ms(pid), switches(pid)
    return Usage(
        resident_mib=resident_mib(pid),
        anonymous_mib=resident_mib(pid, "RssAnon"),
        peak_mib=resident_mib(pid, "VmHWM"),
        cpu_percent=(cpu_ms_after - cpu_ms_before) / (ended - began) / 10,
        wake_ups_per_second=(wake_ups_after - wake_ups_before) / (ended - began),
    )


def _send_periodic_requests(seconds: int) -> None:
    for second in range(seconds):
        for url, period in _REQUEST_PERIODS.items():
            if second % period == 0:
                _get(url)
        time.sleep(1)


def _get(url: str) -> None:
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            response.read()
    except OSError as error:
        raise WrongResultError(f"{url}: {error}") from error


def _check_status(pods: Sequence[Pod]) -> None:
    status = ControlClient(CONTROL_SOCKET, timeout_seconds=TIMEOUT_SECONDS, any_version=True).fetch_status()
    if not status["ready"] or len(status["pods"]) != len(pods):
        raise WrongResultError(f"the agent is not ready with {len(pods)} pods: {status['problems']}")
    containers = sum(len(_list_running(pod)) for pod in pods)
    if status["enforcement"]["applied"] != containers:
        raise WrongResultError(f"expected {containers} enforced containers: {status['enforcement']}")


def _find_wrong_cpuset(pods: Sequence[Pod]) -> str:
    """Return "" if, in the simulated kernel, each pinned container has as many CPUs as it requests, and has them alone."""
    exclusive = shared = CPUSet()
    for pod in pods:
        for name in _list_running(pod):
            cpus = CPUSet.parse(kernel.read(f"{pod.cgroup(name)}/{kernel.CPUS}.effective"))
            if not pod.exclusive_cpus(name):
                shared |= cpus
            elif len(cpus) == pod.exclusive_cpus(name) and not cpus & exclusive:
                exclusive |= cpus
            else:
                return f"container {name} of pod {pod.name} is not pinned: it runs on CPUs {cpus}"
    if exclusive & shared:
        return f"shared containers run on the exclusive CPUs {exclusive & shared}"
    return ""


def _list_running(pod: Pod) -> list[str]:
    return [name for name in pod.cpu_millis if name != INIT]

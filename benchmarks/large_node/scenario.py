"""What happens on the node. Each step begins and ends with an idle agent, so that the agent's work has a known cause."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.harness.problems import WrongResultError
from benchmarks.large_node import kernel
from benchmarks.large_node.journal import Activity, Kind, record
from benchmarks.large_node.node import Node, running_node
from benchmarks.large_node.options import Options, Phase, Variant
from benchmarks.large_node.pods import APP, PINNED_CPUS, Pod, burstable_pod, fractional_pod, pinned_pod
from pinfold.model.cpuset import CPUSet


def run_scenario(options: Options, log: Path) -> None:
    """Run the phases, which fill the journal. Raises WrongResultError."""
    size = options.size
    pinned = [pinned_pod(str(number)) for number in range(size.pinned_pods)]
    fractional = [fractional_pod(str(number)) for number in range(size.fractional_pods)]
    burstable = [burstable_pod(str(number)) for number in range(size.burstable_pods)]
    with running_node(options, [*pinned, *fractional, *burstable], log) as node:
        node.settle()
        for pod in pinned:
            if len(cpus := _read_cpus(pod)) != PINNED_CPUS:
                raise WrongResultError(f"pod {pod.name} runs on CPUs {cpus} after the agent's start")
        scenario = _Scenario(options, node, sorted(pinned, key=lambda pod: min(_read_cpus(pod))), burstable)
        phases = {
            Phase.ARRIVALS: scenario.run_arrivals,
            Phase.TURNOVER: scenario.run_turnover,
            Phase.BURST: scenario.run_burst,
            Phase.WAITING: scenario.run_waiting,
        }
        for phase in options.phases:
            phases[phase]()


class _Scenario:
    """The phases.

    pinned, burstable: the initial pods that are still running. The first pinned ones are on a full NUMA node.
    """

    def __init__(self, options: Options, node: Node, pinned: list[Pod], burstable: list[Pod]) -> None:
        self._size, self._variant = options.size, options.variant
        self._node, self._kubelet = node, node.kubelet
        self._pinned, self._burstable = pinned, burstable

    def run_arrivals(self) -> None:
        """Pinned pods start one at a time. Then shared pods come and go, and a pinned pod leaves."""
        self._start_one_at_a_time("arrival")
        with self._step(Activity.OTHER_EVENTS):
            self._cause_other_events("arrival")
            self._kubelet.delete_pod(self._pinned.pop())

    def run_turnover(self) -> None:
        """Pinned and Burstable pods are replaced without a pause, as in two rollouts."""
        with self._step(Activity.TURNOVER):
            for number, pod in enumerate(_new_pinned_pods("turnover", self._size.arrivals)):
                _run_together(
                    partial(self._replace, self._pinned.pop(), pod),
                    partial(self._replace, self._burstable.pop(), burstable_pod(f"turnover-{number}")),
                )

    def run_burst(self) -> None:
        """Pinned pods are bound at the same time."""
        with self._step(Activity.BURST):
            _run_together(*(partial(self._kubelet.run_pod, pod) for pod in _new_pinned_pods("burst", self._size.burst)))

    def run_waiting(self) -> None:
        """Pods and resizes ask for more CPUs than are free, and other pods start while they wait."""
        size = self._size
        too_many = size.cpus - PINNED_CPUS * size.pinned_pods // 2
        unplaced = [pod.with_cpus(too_many) for pod in _new_pinned_pods("unplaced", size.waiting)]
        with self._step(Activity.SHORTAGE):
            _run_together(*(partial(self._kubelet.add_waiting_pod, pod) for pod in unplaced))
            self._kubelet.run_pod(pinned_pod("after-unplaced", has_init=False))
        self._start_one_at_a_time("waiting")
        if self._variant is Variant.SINGLE_NUMA_NODE:
            grown, newcomer = 3 * PINNED_CPUS, pinned_pod("after-resizes", has_init=False)
        else:  # a resize waits only if the whole node lacks CPUs, and then it holds all free ones
            grown, newcomer = too_many, fractional_pod("after-resizes")
        resized = [pod.with_cpus(grown) for pod in self._pinned[: size.waiting]]
        with self._step(Activity.SHORTAGE):
            for pod in resized:
                self._kubelet.resize_pod(pod)
            self._kubelet.run_pod(newcomer)
        with self._step(Activity.OTHER_EVENTS):
            for pod in unplaced:
                self._kubelet.retry_waiting_pod(pod)
            self._cause_other_events("waiting")
        for pod in resized:
            if len(_read_cpus(pod)) == grown:
                raise WrongResultError(f"pod {pod.name} has grown to {grown} CPUs, although its resize should wait")

    def _start_one_at_a_time(self, name: str) -> None:
        for pod in _new_pinned_pods(name, self._size.arrivals):
            with self._step(Activity.ARRIVAL):
                self._kubelet.run_pod(pod)

    def _cause_other_events(self, name: str) -> None:
        shared = (burstable_pod(name), fractional_pod(name))
        for pod in shared:
            self._kubelet.run_pod(pod)
        self._kubelet.update_status(self._pinned[-1])
        for pod in shared:
            self._kubelet.delete_pod(pod)

    def _replace(self, old: Pod, new: Pod) -> None:
        self._kubelet.delete_pod(old)
        self._kubelet.run_pod(new)

    @contextmanager
    def _step(self, activity: Activity) -> Iterator[None]:
        record(Kind.STEP, activity)
        yield
        self._node.settle()
        record(Kind.SETTLED)


def _new_pinned_pods(name: str, count: int) -> list[Pod]:
    return [pinned_pod(f"{name}-{number}", has_init=number % 2 == 1) for number in range(count)]


def _read_cpus(pod: Pod) -> CPUSet:
    return CPUSet.parse(kernel.read(f"{pod.cgroup(APP)}/{kernel.CPUS}.effective"))


def _run_together(*actions: Callable[[], None]) -> None:
    with ThreadPoolExecutor(len(actions)) as pool:
        for future in [pool.submit(action) for action in actions]:
            future.result()

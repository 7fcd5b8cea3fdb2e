"""A `Simulation` with an accountant inside the agent, and workloads that stop when the test says so."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from pinfold.daemon.enforce.passes import Enforcement
from pinfold.model.eviction import SavedUnit, StopEffect
from pinfold.occupancy.rules.report import NodeIdentity
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.node_report import report_of_occupancy
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.values import Queue, ResourceQuantities
from pinfold.parts.teams.accountant_connection import QueueAccess
from pinfold.parts.teams.reclaim import HostReclaim
from pinfold.parts.teams.review import QueueReview
from pinfold.parts.teams.rules.unit_graph import StartPlan, StopPlan
from tests.daemon.simulation import GIB, Simulation

LABEL, PREEMPTIBILITY = "kai.scheduler/queue", "kai.scheduler/preemptibility"


def queue(name: str, quota: float = -1, limit: float = -1, *, gib: float = -1, **fields) -> Queue:
    """Build a queue with a CPU quota and limit in cores, and a memory limit."""
    deserved, most = (each * 1000.0 if each > 0 else float(each) for each in (quota, limit))
    return Queue(
        name,
        deserved=ResourceQuantities(deserved, -1, -1),
        limit=ResourceQuantities(most, gib * GIB if gib > 0 else gib, -1),
        over_quota_weight=ResourceQuantities(1, 1, 1),
        **fields,
    )


class Killed(BaseException):
    """The agent dies in the middle of an iteration."""


@dataclass
class Workloads:
    """The pods' processes, in place of `WorkloadStopper`. They ignore SIGTERM, and outlive the agent."""

    running: set[str] = field(default_factory=set)
    actions: list[tuple[str, str]] = field(default_factory=list)
    dies: str = ""  # kill the agent "before" or "after" the next SIGTERM
    effects: dict[str, StopEffect] = field(default_factory=dict)  # by UID
    readings: int = 0  # how often systemd was asked about them
    on_terminate: Callable[[], None] = lambda: None

    def has_processes(self, pod) -> bool:
        return pod.uid in self.running

    def has_running_units(self, pod) -> bool:
        return False

    def plan_stops(self, pods, pins) -> dict[str, StopPlan]:
        plans = {pod.uid: StopPlan(self.effects.get(pod.uid, StopEffect())) for pod in pods}
        self.readings += bool(pods)
        for pod in pods:
            if pod.uid.startswith("pin.") and pod.uid in self.running:
                service = f"{pod.name}.service"
                plans[pod.uid] = replace(plans[pod.uid], requests=(service,), stopped=(SavedUnit(service),))
        return plans

    def plan_stop(self, pod, pins) -> StopPlan:
        return self.plan_stops([pod], pins)[pod.uid]

    def terminate(self, pod, plan) -> None:
        self.on_terminate()
        dies, self.dies = self.dies, ""
        if dies != "before":
            self.actions.append(("terminate", pod.name))
        if dies:
            raise Killed

    def kill(self, pod) -> None:
        if pod.uid in self.running:
            self.actions.append(("kill", pod.name))
            self.running.remove(pod.uid)

    def clear_failures(self, units) -> None:
        pass

    def plan_start(self, evictions, held) -> StartPlan:
        return StartPlan(tuple(unit.name for eviction in evictions for unit in eviction.saved_units))

    def start(self, plan) -> None:
        for service in plan.starts:
            self.actions.append(("start", service))
            self.running.add(f"pin.{service.removesuffix('.service')}")


class QueuedHost(Simulation):
    """By default, 7 CPUs for pods: 3 on NUMA node 0, and 4 on node 1."""

    expects_bugs = False

    def __init__(self, folder: Path, *queues: Queue, captured=None, reclaim=True, fail_open=True, **rules) -> None:
        super().__init__(folder, captured)
        self.queues, self.reclaims, self.workloads = queues, reclaim, Workloads()
        self.options = AccountantOptions(QueueOptions(**rules), fail_open=fail_open)
        self.observed = {}  # fields of each `Observation`, in place of what systemd would say

    @property
    def identity(self) -> NodeIdentity:
        return NodeIdentity("node", LABEL, self.reclaims)

    def build_enforcement(self) -> Enforcement:
        host = self

        class WithWorkloads(Enforcement):
            def find_running_containers(self, uid):
                return ("app",) if uid in host.workloads.running else ()

        plain = super().build_enforcement()
        enforcement = WithWorkloads(enforcer=plain.enforcer, tasks=plain.tasks)
        options = replace(self.options, reclaim=self.reclaims)
        self.service = AccountantService(options, lambda: self.now, local_node="node")
        self.service.apply_object_changes(QueueObjects(queues=self.queues))

        def read():
            return self.service.host_queues(LABEL, self.manager.managers.resize_rule)

        def read_reviewed():
            return review.apply_to(read())

        review = QueueReview(self.manager, "queues.objects")
        for_reclaim = read if self.reclaims else lambda: None
        self.access = QueueAccess(LABEL, read_reviewed, read_reviewed, for_reclaim, review=review)
        self.reclaim = HostReclaim(self.manager, enforcement, self.counters, self.access, self.workloads)
        return enforcement

    def build_features(self) -> list:
        return [*super().build_features(), self.access, self.reclaim]

    def connect(self, daemon) -> None:
        collect = daemon._observer.collect_inputs
        daemon._observer.collect_inputs = lambda *arguments: replace(collect(*arguments), **self.observed)

    def deliver(self, report, observed_at) -> bool:
        self.service.apply_node_report(report_of_occupancy(report))
        return super().deliver(report, observed_at)

    def start(self) -> None:
        try:
            super().start()
        except Killed:
            self.restart()

    def run(self) -> None:
        """Run the loop until neither the state nor an eviction changes. An agent that is killed meanwhile is restarted."""
        for _ in range(100):
            before = self.state, self.reclaim.evictions
            self.now += 0.001
            try:
                self.daemon.run_once()
            except Killed:
                return self.restart()
            assert self.expects_bugs or not [text for text in self.views.read()[1].problems if "internal error" in text]
            if self.state is before[0] and self.reclaim.evictions == before[1]:
                return None
        raise AssertionError("the loop does not converge")

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.service.run_periodic_tasks()
        self.run()
        self.run()

    def set_queues(self, *queues: Queue) -> None:
        self.queues = queues
        self.service.apply_object_changes(QueueObjects(queues=queues))
        self.run()

    def write(
        self, name: str, in_queue: str, cpu, kind: str = "", *, gib=1, second_cpu=None, metadata=None, **spec
    ) -> None:
        """Write a manifest without running the loop. The UID is the name, which makes `pin.NAME` a pin."""
        labels = ({LABEL: in_queue} if in_queue else {}) | ({PREEMPTIBILITY: kind} if kind else {})
        limits = {"cpu": str(cpu), "memory": f"{gib * self.memory_unit >> 20}Mi"}
        spec["containers"] = [{"name": "app", "image": "example", "resources": {"limits": limits}}]
        if second_cpu is not None:
            resources = {"limits": {**limits, "cpu": str(second_cpu)}}
            spec["containers"].append({"name": "second", "image": "example", "resources": resources})
        metadata = {"name": name.removeprefix("pin."), "uid": name, "labels": labels, **(metadata or {})}
        new = self.folder / "new"
        new.write_text(json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
        new.rename(self.folder / "manifests" / f"{name}.json")

    def put(self, name: str, *arguments, runs: bool = False, **fields) -> None:
        """Create or edit a pod. With `runs`, it then has a process."""
        self.write(name, *arguments, **fields)
        self.run()
        self.run()  # an edit other than a resize counts once it has been read twice
        if runs:
            assert name in self.state.pods
            self.workloads.running.add(name)

    def sizes(self) -> dict[str, float]:
        """Return the allocated CPUs of the admitted pods."""
        return {uid: each.pod.containers[0].resources.requests["cpu"].number for uid, each in self.state.pods.items()}

    def reasons(self) -> dict[str, str]:
        return {each.pod.uid: each.reason for each in self.manager.rejected.values()}

    def evicted(self) -> list[tuple[str, str, str]]:
        """Return the victim, the reclaimer and the rule of each eviction."""
        return [(each.uid, each.reclaimer.partition("/")[2], each.rule) for each in self.reclaim.evictions]

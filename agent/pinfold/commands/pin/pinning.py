"""The steps of `pinfold pin`: plan, check, try, apply and describe. Only `_apply_plan` writes files.

After a failed write to a cgroup, or if the agent stops during the command, a pin that had already moved can keep its new CPUs
and NUMA node despite the rollback. `pinfold status` shows the result.
"""

import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pinfold.commands.pin.checks import check_numa_nodes, check_required_resources, check_settings
from pinfold.commands.pin.clients import (
    HostClients,
    fetch_admitted_pods,
    fetch_pod_status,
    request_reconcile,
    wait_for_agent,
)
from pinfold.commands.pin.evictions import describe_eviction, describe_return
from pinfold.commands.pin.files import read_file, replace_file_with_rollback
from pinfold.commands.pin.losses import ChosenCPUs, describe_losses_of_others, describe_moved_threads, read_chosen_cpus
from pinfold.commands.pin.manifest import (
    build_pod_manifest,
    check_manifest_is_readable,
    merge_labels,
    read_other_pins,
    read_pinned_pod,
    resolve_manifest_path,
)
from pinfold.commands.pin.result import describe_cpus, describe_memory, describe_next_step, describe_other_services
from pinfold.daemon.control.client import PinRejectedError
from pinfold.enforcement.rules.pin_limits import Size
from pinfold.errors import AgentError, BadInputError
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import CPU, CPU_PREFERENCES, MEMORY
from pinfold.model.problems import ProblemKind
from pinfold.model.quantity import Quantity
from pinfold.model.status_keys import PodEntry, Status
from pinfold.model.text.verdicts import format_cause
from pinfold.pins import services, stop_guards
from pinfold.pins.formats.unit_files import unit_cgroup
from pinfold.pins.service_affinity import AgentKnowledge
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.policies.host_units.conflicts import Confinement
from pinfold.policies.pods.cpu_preferences import CPUPreferences
from pinfold.policies.pods.host_workloads import pod_name, pod_uid
from pinfold.status.formats.status_json import select_problems


@dataclass(frozen=True, slots=True)
class _Plan:
    """The workload, its new manifest, and what the node was like before the command."""

    service: str  # "" for a container
    pod: str
    slice_name: str
    slice_answer: Mapping[str, Any]  # the agent's response to `pin-slice`
    path: Path  # of the manifest
    manifest: str
    given: Sequence[str]  # the resources that the command line names
    limits: Mapping[str, Quantity]  # these, and the earlier limits that remain
    had_memory_limit: bool
    earlier_size: Size | None  # None unless the service is set to start in the slice already
    knowledge: AgentKnowledge
    chosen: ChosenCPUs
    node_before: Status

    @property
    def request(self) -> Mapping[str, Any]:
        """The parameters of `pin-nodes` and `pin-confirm`."""
        return {"manifest": self.manifest, "given": self.given}


@dataclass(frozen=True, slots=True)
class _Trial:
    """What the agent says before anything is written."""

    holders: Mapping[str, PodEntry]  # by UID: the pins without a unit, which may give up their allocation
    status_before: PodEntry | None
    preview: Mapping[str, Any]  # the JSON of `explain`; empty if it is not needed
    warnings: Sequence[str]

    @property
    def is_admitted(self) -> bool:
        return self.status_before is not None


@dataclass(frozen=True, slots=True)
class _Outcome:
    """The pod and the node once the agent has applied the manifest."""

    started_seconds: float
    status: PodEntry
    node: Status
    conflicts: Sequence[str]


def pin_workload(
    clients: HostClients,
    name: str,
    resource_limits: Mapping[str, Quantity],
    *,
    container: bool,
    queue: str | None = None,
    preemptible: bool | None = None,
    preferences: CPUPreferences | None = None,
    announce: Callable[[str], None] = lambda line: None,
) -> list[str]:
    """Pin or resize a workload, and return the lines to print.

    queue, preemptible, preferences: None keeps the earlier value. An empty queue removes it.
    announce: prints a line before anything is changed.
    Raises AgentError on failure, after rolling back the changed files. A signal rolls them back too.
    """
    plan = _plan_pin(clients, name, resource_limits, container, queue, preemptible, preferences)
    warnings = _check_plan(clients, plan)
    trial = _try_admission(clients, plan, needs_preview=bool(queue) or MEMORY in resource_limits)
    for warning in trial.warnings:
        announce(f"Warning: {warning}")
    _prepare_memory(clients, plan, trial, announce)
    outcome = _apply_plan(clients, plan, trial)
    return [*_describe_outcome(clients, plan, trial, outcome, name, queue), *warnings]


def _plan_pin(
    clients: HostClients,
    name: str,
    resource_limits: Mapping[str, Quantity],
    container: bool,
    queue: str | None,
    preemptible: bool | None,
    preferences: CPUPreferences | None,
) -> _Plan:
    """Find the workload, and merge the options into its earlier manifest. Nothing is changed."""
    clients.agent.call("pin-slice", {"uid": ""})  # fail early if the node does not support pinning
    service = "" if container else services.find_service_to_pin(clients.systemd, name)
    pod = pod_name(service or name)
    answer = clients.agent.call("pin-slice", {"uid": pod_uid(pod)})
    slice_name = str(answer["slice"])
    if service:
        with clients.systemd.reuse_connection():
            services.check_pinnable(clients.systemd, service)
    path = resolve_manifest_path(clients, pod)
    before = read_pinned_pod(path, service)
    if before is None and fetch_pod_status(clients, pod) is not None:
        check_manifest_is_readable(path)
    limits_before = before.containers[0].resources.limits if before else {}
    limits = {**limits_before, **resource_limits}
    node_before = clients.agent.fetch_status()
    pins_memory = node_before["policy"]["memoryManagerPolicy"] == "Static"
    is_changed = limits != limits_before or preferences is not None
    check_required_resources(limits, needs_memory=pins_memory and is_changed)
    if MEMORY in limits and limits[MEMORY].number <= 0:
        raise BadInputError(f"{path} has a memory limit of {limits[MEMORY]}", hint="pass --memory, or correct the file")
    labels = merge_labels(before.labels if before else {}, queue, preemptible, answer["queueLabel"])
    earlier = before.annotations.get(CPU_PREFERENCES, "") if before else ""
    manifest = build_pod_manifest(pod, service, limits, labels, earlier if preferences is None else str(preferences))
    affinities = {int(pid): CPUSet.parse(cpus) for pid, cpus in answer["affinities"].items()}
    knowledge = AgentKnowledge(affinities, pins_memory, CPUSet.parse(answer["isolatedCpus"]))
    units = [Confinement(cgroup, setting, CPUSet.parse(cpus)) for cgroup, setting, cpus in answer["units"]]
    has_moved = bool(service) and services.get_service_slice(clients.systemd, service) == slice_name
    return _Plan(
        service=service,
        pod=pod,
        slice_name=slice_name,
        slice_answer=answer,
        path=path,
        manifest=manifest,
        given=sorted(resource_limits),
        limits=limits,
        had_memory_limit=MEMORY in limits_before,
        earlier_size=Size.of([before]) if before and has_moved else None,
        knowledge=knowledge,
        chosen=read_chosen_cpus(clients, units),
        node_before=node_before,
    )


def _check_plan(clients: HostClients, plan: _Plan) -> list[str]:
    """Raise ServiceError if the workload could not use the planned allocation. Return warnings."""
    return check_settings(
        clients, plan.service, plan.slice_name, plan.path, plan.manifest, plan.knowledge, plan.earlier_size
    )


def _try_admission(clients: HostClients, plan: _Plan, *, needs_preview: bool) -> _Trial:
    """Ask the agent what the manifest would get. Raises PinRejectedError if it cannot fit. Nothing is changed.

    needs_preview: whether to try the manifest even if the pod is admitted, or pins without a unit may make room.
    """
    pod, abandoned = plan.pod, plan.slice_answer["abandoned"]
    # Pins without a unit make room, but only once the manifest is written.
    holders = {uid: each for uid, each in fetch_admitted_pods(clients).items() if uid in abandoned} if abandoned else {}
    status_before = fetch_pod_status(clients, pod)
    is_new = status_before is None and not holders
    preview = {}
    if is_new or needs_preview:
        preview = clients.agent.call("explain", {"manifest": plan.manifest})["pods"][0]["json"]
    if is_new and not preview["admitted"] and not preview.get("queue", {}).get("victims"):
        hint = "; ".join(filter(None, (preview["hint"], preview.get("queue", {}).get("noReclaim"))))
        raise PinRejectedError(f"pod default/{pod} does not fit: {format_cause(preview['message'])}", hint=hint or None)
    prediction = clients.agent.call("pin-nodes", plan.request)
    # Once the manifest is written, the agent may resize the CPUs before it learns what else the command was given.
    if (rejection := prediction.get("rejection")) and not holders:
        raise PinRejectedError(f"pod default/{pod} was rejected: {rejection['message']}", hint=rejection["hint"])
    if MEMORY in plan.limits:
        check_numa_nodes(clients, plan.service, plan.slice_name, prediction, plan.limits[MEMORY].value())
    return _Trial(holders, status_before, preview, prediction.get("warnings", ()))


def _prepare_memory(clients: HostClients, plan: _Plan, trial: _Trial, announce: Callable[[str], None]) -> None:
    """Say what a first memory limit means for the service, and wait until the page cache fits the limit."""
    if MEMORY not in plan.limits:
        return
    if plan.service and not plan.had_memory_limit:
        for notice in services.describe_oom_policy(clients.systemd, plan.service):
            announce(notice)
    may_fit = not trial.is_admitted or trial.holders or trial.preview.get("admitted", True)
    if may_fit:  # otherwise the page cache would go in vain
        wait_for_agent(clients, plan.pod, "pin-memory", {"pod": plan.pod, "bytes": plan.limits[MEMORY].value()})


def _apply_plan(clients: HostClients, plan: _Plan, trial: _Trial) -> _Outcome:
    """Write the stop guards, the manifest and the drop-in. An error or a signal rolls all of them back."""
    pod, path = plan.pod, plan.path
    manifest_before = read_file(path)

    def roll_back_if_interrupted() -> None:
        if clients.interruptions.received and _can_roll_back(clients, pod, manifest_before, trial.status_before):
            clients.interruptions.stop_if_received()

    clients.interruptions.postpone()
    if not trial.is_admitted and (trial.holders or not trial.preview["admitted"]):
        with ExitStack() as rehearsal:  # a rollback cannot undo that other workloads were stopped
            _move_to_slice(clients, plan, rehearsal)
    started = time.time()
    with ExitStack() as undo:
        undo.callback(request_reconcile, clients)
        # First, because systemd reads a slice's files when it loads the slice.
        guards = stop_guards.list_missing_guards(clients.units, unit_cgroup(plan.slice_name, "").split("/"))
        undo.callback(stop_guards.remove_guards, guards)
        stop_guards.write_guards(guards)
        # A service must not start in a slice without CPUs, so a new pod is admitted first. Any other is changed last,
        # because a rollback cannot always return its CPUs.
        if not trial.is_admitted:
            _apply_manifest(clients, pod, path, plan.request, undo)
            roll_back_if_interrupted()
        is_reloaded = _move_to_slice(clients, plan, undo)
        if trial.is_admitted:
            _apply_manifest(clients, pod, path, plan.request, undo)
        elif is_reloaded:
            wait_for_agent(clients, pod, "pin-confirm", plan.request)
        status = fetch_pod_status(clients, pod)
        if status is None:
            raise AgentError(f"{path} was removed while the command was running", hint="run the command again")
        node = clients.agent.fetch_status()
        conflicts = select_problems(node, ProblemKind.CPU_CONFLICT, f"default/{pod}")
        roll_back_if_interrupted()
        undo.pop_all()
    return _Outcome(started, status, node, conflicts)


def _move_to_slice(clients: HostClients, plan: _Plan, undo: ExitStack) -> bool:
    """Configure a service to start in the pin's slice, and return whether systemd was reloaded for that."""
    drop_in = services.format_drop_in(plan.slice_name, plan.slice_answer["hold"])
    is_reloaded = bool(plan.service) and _set_service_slice(clients, plan.service, plan.slice_name, drop_in, undo)
    if is_reloaded:  # that may have loaded settings that were not in effect before
        with clients.systemd.reuse_connection():
            services.check_pinnable(clients.systemd, plan.service)
            _check_plan(clients, plan)
    return is_reloaded


def _describe_outcome(
    clients: HostClients, plan: _Plan, trial: _Trial, outcome: _Outcome, name: str, queue: str | None
) -> list[str]:
    """Return the lines that say what the workload has got, what to do next, and what has changed for others."""
    service, status, node, pod = plan.service, outcome.status, outcome.node, f"default/{plan.pod}"
    after = fetch_admitted_pods(clients) if trial.holders else {}
    effects = [
        f"Pod default/{each['name']} has no unit, and gave up its allocation; see `pinfold status`"
        for uid, each in trial.holders.items()
        if uid not in after or after[uid]["admittedSeconds"] != each["admittedSeconds"]
    ]
    effects += [
        f"Evicted {each['pod']}: {each['message']}"
        for each in node.get("evictions", ())
        if each["reclaimer"] == pod and each["decidedSeconds"] >= outcome.started_seconds
    ]
    effects += describe_return(plan.node_before, node, pod)
    if trial.preview.get("queue", {}).get("unchecked"):
        effects.append(f"Warning: {trial.preview['queue']['message']}")
    if queue and not plan.slice_answer["hasAccountant"]:
        effects.append(
            f"Warning: queue {queue} only labels the reports, and limits nothing; set queues.enabled or reports.accountant"
        )
    for own in decode_manifests(plan.manifest.encode(), str(plan.path)).pods:
        effects += describe_eviction(clients.systemd, own.pod, read_other_pins(plan.path))
    nodes = _read_memory_nodes(clients, plan.slice_name)
    return [
        *describe_cpus(service or f"container {name}", status, plan.limits[CPU]),
        *describe_memory(status, plan.limits.get(MEMORY), nodes, plan.node_before, node),
        *describe_other_services(service, status, node),
        describe_next_step(service, plan.slice_name, status),
        *effects,
        *_describe_losses(plan, trial, outcome),
        *outcome.conflicts,
    ]


def _describe_losses(plan: _Plan, trial: _Trial, outcome: _Outcome) -> Iterator[str]:
    cpus = CPUSet.parse(outcome.status["containers"][0]["cpus"])
    yield from describe_moved_threads(plan.chosen, plan.slice_name, cpus)
    isolation = outcome.node.get("hostIsolation")
    if isolation is not None and "services" in isolation["parts"]:
        taken = _get_exclusive_cpus(outcome.status) - _get_exclusive_cpus(trial.status_before)
        left = CPUSet.parse(isolation["remainingCpus"])
        yield from describe_losses_of_others(plan.chosen, [plan.slice_name, plan.service], taken - left, left)


def _get_exclusive_cpus(pod: PodEntry | None) -> CPUSet:
    is_exclusive = pod is not None and pod["containers"][0]["isolation"] != "host"
    return CPUSet.parse(pod["containers"][0]["cpus"]) if pod and is_exclusive else CPUSet()


def _read_memory_nodes(clients: HostClients, slice_name: str) -> CPUSet:
    """Return the NUMA nodes to which the kernel confines a slice; none if it has no cpuset."""
    with suppress(OSError):
        return CPUSet.parse((clients.cgroups / unit_cgroup(slice_name, "") / "cpuset.mems").read_text())
    return CPUSet()


def _apply_manifest(clients: HostClients, pod: str, path: Path, request: Mapping[str, Any], undo: ExitStack) -> None:
    """Write the request's manifest, and wait until the agent has applied it. Raises AgentError if it does not."""
    clients.interruptions.stop_if_received()
    replace_file_with_rollback(path, request["manifest"], undo)
    wait_for_agent(clients, pod, "pin-confirm", request)


def _can_roll_back(clients: HostClients, pod: str, manifest: str | None, before: PodEntry | None) -> bool:
    """Return whether the earlier manifest would give a pod exactly its earlier CPUs and memory.

    For example, a pod that has shrunk may have lost its CPUs to a pod that was waiting.

    manifest, before: the pod's manifest and status before the command; None if it had none.
    """
    if before is None:
        return manifest is None  # a pod that was waiting would keep its new allocation
    if manifest is None:  # an unpinned workload keeps its allocation until it stops
        restored: Any = fetch_pod_status(clients, pod) or before
    else:
        restored = clients.agent.call("explain", {"manifest": manifest})["pods"][0]["json"]
    earlier = [(each["cpus"], each["memory"]) for each in before["containers"]]
    return [(each["cpus"], each["memory"]) for each in restored["containers"]] == earlier


def _set_service_slice(clients: HostClients, service: str, slice_name: str, text: str, undo: ExitStack) -> bool:
    """Configure the service to start in the given systemd slice, and return whether systemd was reloaded for that.

    Raises ServiceError if another drop-in overrides the setting.
    """
    path = clients.units / services.drop_in_path(service)
    is_written = path.is_file() and set(text.splitlines()).issubset(path.read_text(errors="replace").splitlines())
    if is_written and services.get_service_slice(clients.systemd, service) == slice_name:
        return False
    undo.callback(clients.systemd.reload)
    replace_file_with_rollback(path, text, undo)
    clients.systemd.reload()
    if (actual := services.get_service_slice(clients.systemd, service)) != slice_name:
        hint = f"find the drop-in with `systemctl cat {shlex.quote(service)}`, and remove its Slice= line"
        raise services.ServiceError(
            f"{service}: another drop-in overrides {path.name} and sets Slice={actual}", hint=hint
        )
    return True

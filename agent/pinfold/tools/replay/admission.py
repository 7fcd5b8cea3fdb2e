"""Replays `admission` records: sequences of pod admissions, pod removals and agent restarts on one node.

The kubelet's recorded decisions have this kind, and so do the decision logs of releases up to 0.10.0.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from pinfold.checkpoints.formats.state import decode_grants, decode_set
from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.derived import without_key
from pinfold.model.devices import PodDevices
from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import EMPTY_STATE, Grants, PodRecord, StartCPUs
from pinfold.pods.formats.allocation_fields import block_objects
from pinfold.pods.formats.stored_pods import decode_logged_pod
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.allocation.container_resources import placements
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.allocation.shared_cpus import SpecialCPUs
from pinfold.policies.grants import ResizeReservation, container_started, fresh, refit, remove
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity, PodAmounts
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.topologymanager.devices import device_hints
from pinfold.reconcile.decision_log.node import JSONObject, cpu_facts, decode_config, encode_grants, start_or_error
from pinfold.reconcile.decision_log.records import decode_cpu_counts, decode_device_nodes, decode_node_mask
from pinfold.support.parsing.fields import Field, integer, numbered
from pinfold.tools.replay.runner import Context
from pinfold.topology.machine import Machine

_NOT_STARTED_OUTCOME = frozendict(
    admitted=False,
    reason="NotStarted",
    message="the agent did not start with this configuration",
)


@dataclass(slots=True)
class _SimulatedNode:
    """The state of the simulated node during a replay."""

    machine: Machine
    config: dict[str, Any]
    managers: Managers
    grants: Grants
    down: bool = False  # the last start failed
    pods: Mapping[str, PodRecord] = frozendict()  # running pods, in admission order
    fit: NodeCapacity | None = None  # the node's capacity; None skips the node fit check
    amounts: PodAmounts = field(default_factory=PodAmounts)
    reserved: tuple[ResizeReservation, ...] = ()  # for the current operation

    def add_pod(self, pod: Pod) -> None:
        before, record = self.pods, PodRecord(pod)
        self.pods = {**before, pod.uid: record}
        self.amounts.add(before, self.pods, record)


def replay(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay an `admission` record, and return the node's initial state (`init`) and the outcome of each operation.

    A record that the daemon wrote starts from a saved state: either its own `before` field, or the final state of
    the record that its `follows` field names.

    If the configuration is invalid, the result has an `error` field and no outcomes.
    """
    if "follows" in record_input:
        return _replay_from_previous_state(record_input, context)
    machine = context.machine(record_input["topology"])
    config = dict(record_input["config"])
    managers, error = start_or_error(machine, decode_config(config))
    if managers is None:
        return {"init": error, "ops": [{} for _ in record_input["ops"]], **error}
    node = _SimulatedNode(machine, config, managers, fresh(managers))
    if "before" in record_input:
        _load_initial_state(node, record_input)
        context.last = (context.record["id"], node)
    numa_cpus = {str(numa): str(CPUSet(mask)) for numa, mask in machine.topology.numa_masks.items()}
    init = {**cpu_facts(managers), "numa_cpus": numa_cpus, "state": encode_grants(node.grants)}
    return {"init": init, "ops": [_replay_operation(node, op, context) for op in record_input["ops"]]}


def _load_initial_state(node: _SimulatedNode, record_input: JSONObject) -> None:
    before, amounts = record_input["before"], record_input["node"]
    grants = decode_grants(before["grants"]["cpu"], before["grants"]["memory"])
    if grants != Grants():  # a node's first state is recorded before its pools are set up
        node.grants = grants
    node.pods = {pod.uid: PodRecord(pod) for pod in map(decode_logged_pod, before["pods"])}
    capacity, allocatable = (
        {name: Quantity.parse(text) for name, text in amounts[key].items()} for key in ("capacity", "allocatable")
    )
    node.fit = NodeCapacity(capacity, allocatable)


def _replay_from_previous_state(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    node: _SimulatedNode = context.follow(record_input)
    context.last = (context.record["id"], node)
    return {"init": {}, "ops": [_replay_operation(node, op, context) for op in record_input["ops"]]}


def _replay_operation(node: _SimulatedNode, op: JSONObject, context: Context) -> dict[str, Any]:
    outcome: dict[str, Any] = {}
    if op["op"] == "restart":
        return _replay_restart(node, op)
    if node.down and op["op"] == "admit":
        return dict(_NOT_STARTED_OUTCOME)
    match op["op"]:
        case "admit":
            # no defaults are applied: the kubelet also uses pods as it receives them
            outcome = _replay_admit(node, op)
        case "remove":
            _remove_pods(node, [op["uid"]])
        case "start":
            if op["uid"] in node.pods:
                node.grants = container_started(node.grants, node.pods[op["uid"]].pod, op["container"])
        case "reconcile":
            pass  # a replay leaves no stale state to clean up
        case other:
            raise ValueError(f"unknown op {other!r}")
    if node.down or not context.reports_states:  # the state is reported after the next successful start
        return outcome
    return {**outcome, "state": encode_grants(node.grants)}


def _replay_admit(node: _SimulatedNode, op: JSONObject) -> dict[str, Any]:
    """Replay one recorded pod admission, and return its outcome.

    An operation with `placed: true` retries the allocation for a pod that is already running. That pod is first
    removed from the simulated node, and then admitted like a new pod.
    """
    pod = decode_logged_pod(op["pod"])
    devices = decode_devices(op["devices"], "devices") if "devices" in op else None
    node.reserved = _decode_reservations(op.get("reserved", []), "reserved")
    if (start_cpus := _decode_start_cpus(Field(op).get("startCpus"))) != node.managers.start_cpus:
        node.managers = replace(node.managers, start_cpus=start_cpus)
    if op.get("placed"):
        node.pods = without_key(node.pods, pod.uid)
    outcome = _admit_simulated_pod(node, pod, devices, kubelet_admitted=bool(op.get("second")))
    return {**outcome, "claimedDevices": op["claimedDevices"]} if "claimedDevices" in op else outcome


def _admit_simulated_pod(
    node: _SimulatedNode, pod: Pod, devices: PodDevices | None = None, *, kubelet_admitted: bool = False
) -> dict[str, Any]:
    if pod.uid in node.pods:  # a running pod's allocation is unchanged
        return {"admitted": True, "pod": _encode_pod_outcome(node, node.pods[pod.uid].pod)}
    if node.fit is not None:
        verdict = _admit_with_capacity_check(node, node.fit, pod, devices, kubelet_admitted=kubelet_admitted)
    else:
        hints = device_hints(node.machine.numa_mask, devices, last=node.machine.incomplete_nodes)
        verdict = admit(node.managers, node.grants, pod, hints)
    if not verdict.admitted:
        if kubelet_admitted:
            node.add_pod(pod)  # the kubelet still runs it, without an exclusive allocation
        return {"admitted": False, "reason": verdict.reason, "message": verdict.message.removesuffix(verdict.held_by)}
    node.grants = verdict.grants
    node.add_pod(pod)
    return {"admitted": True, "pod": _encode_pod_outcome(node, pod)}


def _admit_with_capacity_check(
    node: _SimulatedNode, capacity: NodeCapacity, pod: Pod, devices: PodDevices | None, *, kubelet_admitted: bool
) -> AdmissionResult:
    """Admit a pod as the daemon does, including the check against the node's allocatable resources.

    kubelet_admitted: whether a kubelet has already admitted the pod. If so, the allocatable resources are not checked.
    """
    facts = AdmissionNode(
        managers=node.managers,
        capacity=None if kubelet_admitted else capacity,
        state=replace(EMPTY_STATE, grants=node.grants, pods=node.pods),
        hugepages=None,
        is_paused=False,
        is_standalone=not kubelet_admitted,
    )
    return admit_pod(facts, pod, devices, node.amounts, reserved=node.reserved)


def _replay_restart(node: _SimulatedNode, op: JSONObject) -> dict[str, Any]:
    node.config.update(op.get("config") or {})
    managers, error = start_or_error(node.machine, decode_config(node.config))
    node.down = managers is None
    if managers is None:
        _remove_pods(node, op.get("drop") or [])
        return {"boot": error, "readmitted": []}
    node.managers = managers
    node.grants = refit(managers, node.grants)
    gone = op.get("drop") or []
    running = [record.pod for uid, record in node.pods.items() if uid not in gone]
    readmitted = [_admit_simulated_pod(node, pod) for pod in running] if op.get("readmit") else []
    _remove_pods(node, gone)  # last, because the agent learns of terminated pods only when its sources respond
    return {"boot": {}, "readmitted": readmitted, "state": encode_grants(node.grants)}


def _remove_pods(node: _SimulatedNode, uids: Sequence[str]) -> None:
    for uid in uids:
        node.grants = remove(node.managers, node.grants, uid)
        node.pods = without_key(node.pods, uid)


def _encode_pod_outcome(node: _SimulatedNode, pod: Pod) -> dict[str, Any]:
    grants, gates = node.grants, node.managers.gates
    kinds = {container.name: str(container.kind) for container in pod.containers}
    containers = [
        {
            "name": placed.container,
            "kind": kinds[placed.container],
            "assigned_cpus": None if placed.assigned is None else str(placed.assigned),
            "run_cpus": str(placed.cpus),
            "isolation": str(placed.isolation),
            "quota_disabled": placed.quota_disabled,
            "memory": block_objects(placed.memory) or None,
            "run_mems": None if placed.mems is None else list(node_ids(placed.mems)),
        }
        for placed in placements(grants, pod, gates, SpecialCPUs.of(node.managers))
    ]
    pod_cpus = grants.cpu.pod_entries.get(pod.uid)
    return {
        "qos": str(pod_qos(pod, pod_level_resources=gates.pod_level_resources)),
        "containers": containers,
        "pod_cpus": None if pod_cpus is None else str(pod_cpus),
        "pod_memory": block_objects(grants.memory.pod_entries.get(pod.uid, ())) or None,
    }


def _decode_start_cpus(starts: Field) -> StartCPUs:
    """Decode the `startCpus` field of an operation, which may be absent. Raises BadInputError."""
    own = {name: each.decoded(decode_set) for name, each in starts.get("own").entries()}
    return StartCPUs(own, tuple(each.decoded(decode_set) for each in starts.get("shared").elements()))


def _decode_reservations(value: object, path: str) -> tuple[ResizeReservation, ...]:
    """Decode the `reserved` field of an operation. Raises BadInputError if it is invalid."""
    return tuple(
        ResizeReservation(
            "",
            CPUSet.parse(each["cpus"].text()),
            each["memory"].decoded(lambda sizes, where: numbered(sizes, where, integer)),
            each["soft"].value is True,
        )
        for each in Field(value, path).elements()
    )


def decode_devices(value: object, path: str) -> PodDevices:
    """Decode the `devices` field of an operation. Raises FieldError if it is invalid."""
    devices = Field(value, path)
    return PodDevices(
        devices["containers"].mapping(decode_device_nodes),
        devices["allocatable"].decoded(decode_device_nodes),
        decode_cpu_counts(devices.get("unpinned")),
        decode_node_mask(devices.get("claimedNodes")),
    )

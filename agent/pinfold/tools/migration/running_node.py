"""Collects the pods and devices that a starting kubelet will admit.

pinfold's state can be out of date, for example if the node is rolled back because the agent does not run. The kubelet's own
checkpoints therefore supply the pods' sizes, and the pods that the state lacks.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pinfold.checkpoints.direct_access import read_state_file
from pinfold.checkpoints.formats.kubelet.allocated_pods import PodAllocation
from pinfold.checkpoints.formats.kubelet.device_manager import (
    DEVICE_FILE,
    AssignedDevices,
    count_registered_devices,
    read_assigned_devices,
)
from pinfold.checkpoints.formats.kubelet.handover import ALLOCATED_FILE, read_files, with_allocated_resources
from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import read_machine
from pinfold.errors import AgentError
from pinfold.model.pod import CPU, Container, Pod, PodStatus, QOSClass, ResourceRequirements
from pinfold.model.quantity import Quantity
from pinfold.model.state import PodPhase, PodRecord, State
from pinfold.model.versions import parse_minor_version
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.startup.kubelet_devices import kubelet_topology
from pinfold.tools.migration.readmission import RunningNode
lazy from pinfold.tools.installation.unpin import list_pods_with_cgroups

_DEFAULT_ROOT = "var/lib/kubelet"  # the device manager uses this directory, whatever --root-dir says


def read_running_node(config: Config, state: State, kubelet: Kubelet, version: str) -> RunningNode:
    """Read the machine and the kubelet's checkpoints. Raises AgentError."""
    allocated: Mapping[str, PodAllocation] = {}
    with suppress(AgentError):  # a kubelet before 1.33 has no such file
        allocated = read_files({ALLOCATED_FILE: read_state_file(kubelet.directory / ALLOCATED_FILE)}).allocated
    alive = list_pods_with_cgroups(config, state) if allocated else ()
    devices, registered = _read_devices(config, kubelet)
    # The configured policy may be the new one. If no other is known, it is trusted unless the number of devices disproves it.
    device_policy = kubelet.last_topology_policy or kubelet_topology(kubelet)[0]
    return RunningNode(
        state,
        read_machine(config),
        parse_minor_version(version) or 0,
        list_running_pods(state, allocated, alive),
        devices,
        has_narrow_devices=device_policy == "restricted",
        is_policy_assumed=not kubelet.last_topology_policy,
        device_counts=registered,
    )


def _read_devices(config: Config, kubelet: Kubelet) -> tuple[AssignedDevices | None, Mapping[str, int]]:
    """Return the devices of the pods, or None if they are unknown, and the node's number of devices by resource."""
    root = kubelet.start.root if kubelet.start is not None else Path(config.node.root)
    for directory in (root / _DEFAULT_ROOT, kubelet.directory):
        with suppress(AgentError):
            data = read_state_file(directory / DEVICE_FILE)
            return read_assigned_devices(data), count_registered_devices(data)
    return None, {}


def list_running_pods(state: State, allocated: Mapping[str, PodAllocation], alive: Collection[str]) -> list[PodRecord]:
    """Return the pods that the kubelet admits. Those that the state lacks have no name.

    allocated: the kubelet's `allocated_pods_state`, which also lists the pods that have finished.
    alive: the UIDs of the pods that have a cgroup; empty if they are unknown.
    """
    has_kubelet = any(admitted_by_kubelet(record.source) for record in state.pods.values())
    pods = []
    for uid, record in state.pods.items():
        has_lost_cgroup = has_kubelet and alive and uid not in alive and record.phase is not PodPhase.ADMITTED
        has_ended = record.phase is PodPhase.TERMINAL or has_lost_cgroup
        if not (has_ended or record.is_force_deleted) and admitted_by_kubelet(record.source) == has_kubelet:
            pods.append(replace(record, pod=with_allocated_resources(record.pod, allocated.get(uid))))
    for uid in sorted({*state.grants.cpu.entries, *alive} - state.pods.keys()):
        if uid in allocated:
            containers = [Container(name, resources=sizes) for name, sizes in allocated[uid].containers.items()]
            pods.append(PodRecord(Pod(uid, "", containers=tuple(containers), resources=allocated[uid].pod)))
        elif uid in state.grants.cpu.entries:  # it was imported, and the agent has not run since
            containers = []
            for name, cpus in state.grants.cpu.entries[uid].items():
                containers.append(Container(name, resources=ResourceRequirements({CPU: Quantity.of(len(cpus))})))
            status = PodStatus(qos_class=QOSClass.GUARANTEED)
            pods.append(PodRecord(Pod(uid, "", containers=tuple(containers), status=status)))
    return pods

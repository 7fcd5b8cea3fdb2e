"""The results of `kubectl pinfold` as Kubernetes-style objects, and as table rows."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from pinfold.model.pod import CPU, MEMORY, is_hugepages
from pinfold.model.text.byte_sizes import format_bytes
from pinfold.model.text.kubelet_texts import write_sentences
from pinfold.model.text.plurals import format_count
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.occupancy.annotations.status import AgentMode, ContainerPinning, encode_pinning
from pinfold.occupancy.cluster.nodes import FleetNode
from pinfold.support.display.table import Cell, TableLayout, format_age
from pinfold.tools.kubectl.rules.pods import FleetPod
lazy from pinfold.tools.kubectl.rules.fit import FitVerdict, NodeFit, WorkloadFit

API_VERSION = "pinfold.dev/v1alpha1"
NONE, UNKNOWN = "<none>", "<unknown>"
_PROBLEM_STATES = (PodState.NOT_APPLIED, PodState.UNPLACED, PodState.NOT_PINNED, PodState.UNVERIFIED, PodState.DEGRADED)


@dataclass(frozen=True, slots=True)
class OutputItem:
    """One item of a command's output, in three forms: a name for `-o name`, a JSON object and a table row."""

    name: str  # KIND/NAME for `-o name`; "" omits the result from that format
    encode: Callable[[], Mapping[str, Any]]  # builds the JSON object, which a table does not need
    cells: Mapping[str, str]  # by column name, in column order
    brief: Mapping[str, str] = frozendict()  # shorter cells for a narrow terminal, by column name

    def build_row(self, heads: Iterable[str]) -> list[str | Cell]:
        """Return the cells of these columns."""
        return [
            Cell(self.cells[head], brief=self.brief[head]) if head in self.brief else self.cells[head] for head in heads
        ]


NODE_COLUMNS_WIDE = frozenset({"SCOPE", "FREE-HUGEPAGES", "PINNED", "UNPINNED", "VERSION", "HEARTBEAT"})
POD_COLUMNS_WIDE = frozenset({"CONTAINERS"})
# for all three tables, which have kubectl's spacing
TABLE_LAYOUT = TableLayout(
    optional=("BASIS", "POLICY", "MEMORY-NUMA", "FREE-MEMORY"),
    names=("NAMESPACE", "NAME", "WORKLOAD", "NODE"),
    explanation="REASON",
    gap=3,
    empty="",
)


def build_node_output(node: FleetNode, now_seconds: float) -> OutputItem:
    """Return a node's output item for `kubectl pinfold nodes`.

    If the node's data is stale, the table hides its free resources; the JSON object keeps them, with `current: false`.
    """
    policies, status, heartbeat = node.published.policies, node.published.status, node.published.heartbeat
    free = _free_resources_by_numa_node(node)
    age = now_seconds - heartbeat.unix_seconds if heartbeat is not None else None
    value = {
        **_build_object_header("NodeStatus", node.name),
        "health": str(node.health),
        "reason": node.reason,
        "startupTaint": node.has_startup_taint,
        "current": node.has_current_data,
        "mode": status and str(status.mode),
        "version": status and status.version,
        "heartbeatAgeSeconds": None if age is None else round(age),
        "agentPod": node.pod and node.pod.name,
        "policy": policies
        and {
            "cpuManagerPolicy": policies.cpu,
            "memoryManagerPolicy": policies.memory,
            "topologyManagerPolicy": policies.topology,
            "topologyManagerScope": policies.scope,
        },
        "numaNodes": [{"id": number, "free": amounts} for number, amounts in free.items()],
        "pods": status and dict(status.pod_counts),
    }

    def format_free_by_numa_node(resources: Iterable[str]) -> str:
        if not node.has_current_data:
            return UNKNOWN if policies is not None else NONE
        wanted = list(resources)
        return (
            ",".join(
                f"{number}:{_format_resource_amount(name, own[name])}"
                for number, own in free.items()
                for name in wanted
                if name in own
            )
            or NONE
        )

    def format_pod_count(*states: PodState) -> str:
        return (
            str(sum(status.pod_counts.get(each, 0) for each in states)) if status and node.has_current_data else UNKNOWN
        )

    hugepages = sorted({name for own in free.values() for name, size in own.items() if is_hugepages(name) and size})
    cells = {
        "NAME": node.name,
        "STATUS": node.health_summary,
        "POLICY": f"{policies.cpu}/{policies.memory}/{policies.topology}" if policies else NONE,
        "SCOPE": policies.scope if policies else NONE,
        "FREE-CPUS": format_free_by_numa_node([CPU]),
        "FREE-MEMORY": format_free_by_numa_node([MEMORY]),
        "FREE-HUGEPAGES": format_free_by_numa_node(hugepages),
        "PINNED": format_pod_count(PodState.PINNED),
        "UNPINNED": format_pod_count(*_PROBLEM_STATES),
        "VERSION": status.version if status else UNKNOWN,
        "HEARTBEAT": NONE if age is None else format_age(age),
        "REASON": node.reason,
    }
    return OutputItem(f"node/{node.name}", lambda: value, cells)


def _free_resources_by_numa_node(node: FleetNode) -> Mapping[int, Mapping[str, int]]:
    """Return the resources that a new pod can be allocated exclusively, by NUMA node.

    A resource is omitted if the policy of its manager (CPU Manager or Memory Manager) is `none`.
    """
    policies, status = node.published.policies, node.published.status
    if policies is None or (status is not None and status.mode in (AgentMode.RELEASED, AgentMode.OBSERVING)):
        return {number: {} for number in node.published.zones}

    def is_managed_resource(name: str) -> bool:
        return (
            policies.cpu != "none"
            if name == CPU
            else policies.memory != "None" and (name == MEMORY or is_hugepages(name))
        )

    return {
        number: {name: each.free for name, each in resources.items() if is_managed_resource(name)}
        for number, resources in node.published.zones.items()
    }


def _format_resource_amount(resource: str, amount: int) -> str:
    if resource == CPU:
        return str(amount)
    size = format_bytes(amount).replace(" ", "")  # a space would shift the columns for awk and cut
    return size if resource == MEMORY else f"{size}({resource.removeprefix('hugepages-')})"


def build_pod_output(pod: FleetPod, *, with_namespace: bool, is_named: bool = False) -> OutputItem:
    """Return a pod's output item for `kubectl pinfold pods`.

    is_named: whether the pod was requested by name. A narrow terminal shows why a pod is shared only then.
    """
    pinning = pod.pinning
    absent = UNKNOWN if pinning.state is PodState.UNKNOWN else NONE
    cells = {
        **({"NAMESPACE": pod.namespace} if with_namespace else {}),
        "NAME": pod.name,
        "NODE": pod.node or NONE,
        "STATUS": str(pinning.state),
        "CPUS": str(pinning.cpus) or absent,
        "NUMA": str(pinning.cpu_nodes) or absent,
        "MEMORY-NUMA": str(pinning.memory_nodes) or absent,
        "CONTAINERS": ";".join(map(_format_container_cpus, pinning.containers)) or absent,
        "REASON": write_sentences(pinning.reason),
    }
    is_routine = pinning.state is PodState.SHARED and pinning.reason and not is_named
    return OutputItem(f"pod/{pod.name}", partial(_encode_pod, pod), cells, {"REASON": ""} if is_routine else {})


def _encode_pod(pod: FleetPod) -> Mapping[str, Any]:
    header = _build_object_header("PodStatus", pod.name, namespace=pod.namespace)
    return {**header, "node": pod.node, **encode_pinning(pod.pinning)}


def _format_container_cpus(container: ContainerPinning) -> str:
    return f"{container.name}={container.cpus or 'shared'}"


def build_fit_output(workload: str, fit: NodeFit, *, with_workload: bool) -> OutputItem:
    """Return the output item that shows whether a workload fits on one node. `-o name` lists only nodes where it fits."""
    estimate = [f"estimate: {'; '.join(fit.estimate)}"] if fit.estimate else []
    cells = {
        **({"WORKLOAD": workload} if with_workload else {}),
        "NODE": fit.node,
        "FITS": str(fit.fits),
        "BASIS": NONE if fit.fits is FitVerdict.UNKNOWN else "estimate" if fit.estimate else "exact",
        "CPUS": UNKNOWN if fit.fits is FitVerdict.YES and fit.cpus is None else str(fit.cpus or NONE),
        "NUMA": str(fit.numa_nodes or NONE),
        "REASON": "; ".join(filter(None, [write_sentences(fit.reason), *estimate])),
    }
    value = {
        **_build_object_header("NodeFit", fit.node),
        "workload": workload,
        "fits": str(fit.fits),
        "exact": fit.fits is not FitVerdict.UNKNOWN and not fit.estimate,
        "reason": fit.reason,
        "estimateReasons": list(fit.estimate),
        "cpus": None if fit.cpus is None else str(fit.cpus),
        "numaNodes": None if fit.numa_nodes is None else str(fit.numa_nodes),
    }
    return OutputItem(f"node/{fit.node}" if fit.fits is FitVerdict.YES else "", lambda: value, cells)


def format_fit_summary(fit: WorkloadFit) -> str:
    """Return a one-line summary of how many replicas of a workload can be pinned."""
    fitting = [each for each in fit.nodes if each.fits is FitVerdict.YES]
    unknown = sum(each.fits is FitVerdict.UNKNOWN for each in fit.nodes)
    return (
        f"{fit.workload.name}: {fit.placed} of {format_count(fit.wanted, 'pod')} can be pinned now"
        + (" (estimate)" if any(each.estimate for each in fit.nodes) else "")
        + f"; {len(fitting)} of {len(fit.nodes)} nodes fit"
        + (f", {unknown} unknown" if unknown else "")
    )


def _build_object_header(kind: str, name: str, **metadata: str) -> dict[str, Any]:
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name, **metadata}}

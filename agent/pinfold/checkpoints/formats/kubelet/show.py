"""Formats a pinfold or kubelet state file for display: its type, verification result and content."""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from pinfold.checkpoints.formats import state as pinfold_state
from pinfold.checkpoints.formats.kubelet.allocated_pods import read_allocated_pods
from pinfold.checkpoints.formats.kubelet.checksum import ChecksumResult, Reading
from pinfold.checkpoints.formats.kubelet.cpu_manager import read_cpu_checkpoint
from pinfold.checkpoints.formats.kubelet.memory_manager import read_memory_checkpoint
from pinfold.policies.go_text import print_bytes

_KUBELET_READERS: Mapping[str, Callable[[bytes], Reading]] = frozendict(
    {
        "cpu": read_cpu_checkpoint,
        "memory": read_memory_checkpoint,
        "allocated-pods": read_allocated_pods,
    }
)
# file name prefix -> manager; the first match wins
_MANAGER_BY_PREFIX = frozendict(
    cpu_manager_state="cpu",
    memory_manager_state="memory",
    allocated_pods_state="allocated-pods",
    actuated_pods_state="allocated-pods",
    pinfold_state="pinfold",
)
FILE_NAMES = tuple(_MANAGER_BY_PREFIX)


@dataclass(frozen=True, slots=True)
class CheckpointView:
    """A state file prepared for display."""

    manager: str  # "pinfold", or a key of _KUBELET_READERS
    version: str
    verdict: str  # a ChecksumResult, or "newer" for a pinfold_state of a newer schema
    why: str = ""
    note: str = ""
    # the content with the file's own field names, or None if it cannot be read
    state: Mapping[str, Any] | None = field(default=None, compare=False)

    @property
    def usable(self) -> bool:
        """Whether the file is usable: it has either a matching checksum or no checksum."""
        return self.verdict in (ChecksumResult.VALID, ChecksumResult.UNVERIFIED)

    def as_json(self) -> dict[str, Any]:
        """Return the state file's details in the stable format that `-o json` prints."""
        return {
            "manager": self.manager,
            "version": self.version,
            "verdict": self.verdict,
            "why": self.why,
            "note": self.note,
            "state": self.state,
        }


def guess_manager(name: str, data: bytes) -> str:
    """Return which manager wrote a state file, judging by its name and then by its content. The default is "cpu"."""
    for begin, manager in _MANAGER_BY_PREFIX.items():
        if name.startswith(begin):
            return manager
    if data.startswith(b'{"schema":'):
        return "pinfold"
    if b'"machineState"' in data:
        return "memory"
    return "allocated-pods" if b'"data"' in data and b'"policyName"' not in data else "cpu"


def view(manager: str, data: bytes) -> CheckpointView:
    """Parse a state file of the given manager for display. Errors are reported in the result, not raised."""
    if manager == "pinfold":
        return _parse_pinfold_state(data)
    reading = _KUBELET_READERS[manager](data)
    note = "the legacy top-level fields differ from the `data` field" if reading.inline_differs else ""
    return CheckpointView(manager, reading.version, reading.verdict, reading.why, note, reading.fields)


def _parse_pinfold_state(data: bytes) -> CheckpointView:
    try:
        pinfold_state.decode(data)
    except pinfold_state.NewerStateError as error:
        return CheckpointView("pinfold", str(error.schema), "newer", str(error))
    except pinfold_state.DamagedStateError as error:
        return CheckpointView("pinfold", "", ChecksumResult.DAMAGED, str(error))
    except pinfold_state.UnreadableStateError as error:
        return CheckpointView("pinfold", "", ChecksumResult.UNREADABLE, str(error))
    payload = json.loads(data.partition(b"\n")[2])
    return CheckpointView("pinfold", str(payload["schema"]), ChecksumResult.VALID, state=payload)


def verdict_line(name: str, found: CheckpointView) -> str:
    """Return a one-line summary of a state file: its name, its verification result and the reason."""
    version = f" ({found.manager} {found.version})" if found.version else f" ({found.manager})"
    rest = "; ".join(part for part in (found.why, found.note) if part)
    return f"{name}: {found.verdict}{version}{': ' if rest else ''}{rest}"


def render_lines(name: str, found: CheckpointView) -> list[str]:
    """Return a state file's verification result, followed by its content. A name in a line may contain a newline."""
    lines = [verdict_line(name, found)]
    if found.state is not None:
        lines += [f"  {line}" for line in _RENDERERS[found.manager](found.state)]
    return lines


def _render_cpu_checkpoint(state: Mapping[str, Any]) -> Iterator[str]:
    yield f"policy {state['policyName']}"
    yield f"shared pool {state['defaultCpuSet'] or 'empty'}"
    for name, entry in sorted((state["entries"] or {}).items()):
        if isinstance(entry, str):
            yield f"container {name}  cpus {entry}"
            continue
        for container, cpus in sorted((entry or {}).items()):
            yield f"pod {name}  container {container}  cpus {cpus}"
    for uid, pod in sorted((state["podEntries"] or {}).items()):
        yield f"pod {uid}  whole pod  cpus {pod['cpuSet']}"


def _render_memory_checkpoint(state: Mapping[str, Any]) -> Iterator[str]:
    yield f"policy {state['policyName']}"
    for node, tables in sorted((state["machineState"] or {}).items()):
        if tables is None:
            continue
        group = f", grouped with {tables['cells']}" if len(tables["cells"] or ()) > 1 else ""
        yield f"NUMA node {node}  blocks: {tables['numberOfAssignments']}{group}"
        for kind, table in sorted((tables["memoryMap"] or {}).items()):
            if table is not None and table["total"]:
                sizes = ", ".join(
                    f"{print_bytes(table[key])} {word}"
                    for key, word in (("total", "total"), ("systemReserved", "reserved"), ("free", "free"))
                )
                yield f"  {kind}: {sizes}, {print_bytes(table['reserved'])} allocated to pods"
    for uid, held in sorted((state["entries"] or {}).items()):
        for container, blocks in sorted((held or {}).items()):
            yield f"pod {uid}  container {container}  {_format_memory_blocks(blocks)}"
    for uid, pod in sorted((state["podEntries"] or {}).items()):
        yield f"pod {uid}  whole pod  {_format_memory_blocks(pod['memoryBlocks'])}"


def _format_memory_blocks(blocks: list[Mapping[str, Any]] | None) -> str:
    parts = [f"{block['type']} {print_bytes(block['size'])} on {block['numaAffinity']}" for block in blocks or ()]
    return ", ".join(parts) or "nothing"


def _render_allocated_pods(state: Mapping[str, Any]) -> Iterator[str]:
    for uid, pod in sorted((state["entries"] or {}).items()):
        for container, resources in sorted((pod["ContainerResources"] or {}).items()):
            yield f"pod {uid}  container {container}  {_format_resources(resources)}"
        if pod["PodLevelResources"] is not None:
            yield f"pod {uid}  whole pod  {_format_resources(pod['PodLevelResources'])}"


def _format_resources(resources: Mapping[str, Any]) -> str:
    parts = []
    for kind in ("requests", "limits"):
        amounts = ", ".join(f"{name} {amount}" for name, amount in sorted((resources[kind] or {}).items()))
        parts.append(f"{kind} {amounts or 'none'}")
    return "  ".join(parts)


def _render_pinfold_state(state: Mapping[str, Any]) -> Iterator[str]:
    yield f"epoch {state['epoch']}  generation {state['generation']}  boot {state['boot_id'] or 'unknown'}"
    policy = state["policy"]
    reserved = policy["reserved_cpus"] or "none"
    yield f"cpu policy {policy['cpu_policy']}, reserved {reserved}; memory policy {policy['memory_policy']}"
    yield f"shared pool {state['cpu']['default'] or 'empty'}"
    for pod in state["pods"]:
        metadata, uid = pod["pod"]["metadata"], pod["uid"]
        pod_cpus = state["cpu"]["pod_entries"].get(uid)
        marks = "".join(f"  {mark}: {pod[mark]['message']}" for mark in ("unplaced", "degraded") if mark in pod)
        name = f"{metadata.get('namespace', 'default')}/{metadata['name']}"
        yield f"pod {name} ({uid})  {pod['phase']}{f'  pod-level CPUs {pod_cpus}' if pod_cpus else ''}{marks}"
        for container, cpus in state["cpu"]["entries"].get(uid, {}).items():
            yield f"  container {container}  cpus {cpus}"


_RENDERERS: Mapping[str, Callable[[Mapping[str, Any]], Iterator[str]]] = frozendict(
    {
        "cpu": _render_cpu_checkpoint,
        "memory": _render_memory_checkpoint,
        "allocated-pods": _render_allocated_pods,
        "pinfold": _render_pinfold_state,
    }
)

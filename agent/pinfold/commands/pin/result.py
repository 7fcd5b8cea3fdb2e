"""The lines in which `pinfold pin` describes a pin: its CPUs, its memory, and whether the workload runs on them."""

from collections.abc import Iterator

from pinfold.model.cpuset import CPUSet
from pinfold.model.problems import ProblemKind
from pinfold.model.quantity import Quantity
from pinfold.model.status_keys import PodEntry, Status
from pinfold.model.text.byte_sizes import format_bytes
from pinfold.model.text.plurals import format_cpus, format_numa_nodes
from pinfold.policies.pods.host_workloads import is_template
from pinfold.policies.pods.pin_commands import format_restart_command
from pinfold.status.formats.status_json import select_problems
from pinfold.support.display.table import describe_granted


def describe_cpus(subject: str, pod: PodEntry, count: Quantity) -> Iterator[str]:
    """Yield a pin's CPUs, and the reason if a whole `count` of them is not exclusive."""
    container = pod["containers"][0]
    kind = "shared" if container["isolation"] == "host" else "exclusive"
    yield f"{subject}: {kind} {format_cpus(CPUSet.parse(container['cpus']))} (pod default/{pod['name']})"
    if granted := pod.get("cpuPreferences"):
        yield f"CPU preferences: {describe_granted(granted, CPUSet.parse(container.get('idleCpus', '')))}"
    if count.is_whole and (reason := pod["notPinned"] or container["whyShared"]):
        yield f"No exclusive CPUs: {reason}"


def describe_memory(
    pod: PodEntry, limit: Quantity | None, confined_to: CPUSet, before: Status, after: Status
) -> Iterator[str]:
    """Yield a pin's memory limit and NUMA nodes, and what the command has done to the memory of other pods.

    confined_to: the NUMA nodes in the kernel. An allocation alone does not pin memory, if other pods can take its pages.
    before, after: the node's status before and after the command.
    """
    allocated = CPUSet.of(*block["numa"] for block in pod["containers"][0]["memory"])
    start = "Memory: no limit added" if limit is None else f"Memory: limit {format_bytes(limit.value())}"
    known = set(select_problems(before, ProblemKind.MEMORY))
    if allocated and allocated == confined_to:
        yield f"{start}, pinned to {format_numa_nodes(allocated.mask)}"
    elif allocated:
        yield f"{start}, allocated on {format_numa_nodes(allocated.mask)}, but not pinned yet"
        known.difference_update(select_problems(after, ProblemKind.MEMORY, f"default/{pod['name']}"))
    elif limit is not None and after["policy"]["memoryManagerPolicy"] != "Static":
        yield f"{start}, not pinned: memoryManagerPolicy is None; see `pinfold docs systemd`"
    elif reason := pod.get("memoryNotPinned"):
        yield f"{start}, not pinned: {reason}"
    else:
        yield f"{start}, not pinned"
    yield from (f"Warning: {problem}" for problem in select_problems(after, ProblemKind.MEMORY) if problem not in known)


def describe_other_services(service: str, pod: PodEntry, node: Status) -> Iterator[str]:
    """Yield which CPUs remain for the host's other services, or why they still use the pin's exclusive CPUs.

    service: "" for a container.
    """
    if pod["containers"][0]["isolation"] == "host":
        return
    isolation = node.get("hostIsolation")
    if isolation is None or (services := isolation["parts"].get("services")) is None:
        yield (
            "Other services: not isolated, so they still use these CPUs; enforcement.hostIsolation turns that off, "
            "or is not set on this Kubernetes node"
        )
        return
    line = f"Other services: keep {format_cpus(CPUSet.parse(isolation['remainingCpus']))}"
    if f"default/{pod['name']}" in isolation["waitingFor"]:
        line += " after the restart" if service else " after the container's start"
    elif services["state"] == "pending":
        line += ", but have not moved yet; see `pinfold status`"
    if services["failed"]:
        subject, why = next(iter(services["failed"].items()))
        line += f"; not isolated: {subject}: {why}; see `pinfold status`"
    yield line


def describe_next_step(service: str, slice_name: str, pod: PodEntry) -> str:
    """Return whether the workload runs on its CPUs, or what makes it do so.

    service: "" for a container.
    """
    container = pod["containers"][0]
    if container["enforcement"] == "applied":
        return "The workload is now running on these CPUs"
    if container["enforcement"]:
        return f"Not applied yet: {container['enforcementReason']}"
    if is_template(service):
        return "The instances of all new connections will share these CPUs"
    if service:
        return f"The service has no running process; to start it, run `{format_restart_command(service)}`"
    return f"Start the container with --cgroup-parent={slice_name}"

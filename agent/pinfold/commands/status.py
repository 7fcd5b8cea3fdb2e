"""`pinfold status`: shows the CPUs and memory allocated to each pod."""

import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path

import click

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.commands.common.options import add_filename_option, add_namespace_option, add_socket_option
from pinfold.support.output import add_output_option, print_line, print_result, terminal_width
lazy from pinfold.checkpoints.formats.evictions import describe_pending_starts
lazy from pinfold.commands.common.pod_arguments import (
    format_problems,
    read_pod_names,
    resolve_pod_name,
    warn_of_unused_name,
)
lazy from pinfold.daemon.control.client import ControlClient
lazy from pinfold.model.cpuset import CPUSet, union
lazy from pinfold.model.isolation import Isolation
lazy from pinfold.model.problems import UNKNOWN_POD, select_for_pods
lazy from pinfold.model.status_keys import (
    AgentEntry,
    BlockEntry,
    ContainerEntry,
    HostIsolationEntry,
    Measurement,
    NUMAEntry,
    NUMAMemory,
    PodEntry,
    PodIdentity,
    Status,
    describe_finding,
    get_idle_state,
    list_marks,
)
lazy from pinfold.model.text.byte_sizes import format_bytes
lazy from pinfold.model.text.plurals import format_count, format_cpus, join_names, replace_cores_with_cpus
lazy from pinfold.model.text.verdicts import format_cause
lazy from pinfold.pods.formats.resource_claims import describe_claimed_devices
lazy from pinfold.policies.differences import SHORTAGE_REASONS
lazy from pinfold.status.display.interference import (
    MEASURES,
    attach_measurements_to_pods,
    format_percent,
    has_interference,
    summarize_measurement,
)
lazy from pinfold.status.formats.problems import decode_problems, without_rejected_edits
lazy from pinfold.support.display.table import (
    Cell,
    TableLayout,
    Tone,
    describe_granted,
    format_age,
    format_core_types,
    table_lines,
    toned,
)

WATCH_SECONDS = 1.0
_INTERFERENCE_COLUMNS = ("INTERFERENCE", "LOST", "OTHERS", "STEAL")
_COLUMNS = (
    "POD",
    "CONTAINER",
    "QOS",
    "CPUS",
    "KIND",
    "CORES",
    "NUMA",
    "MEMORY",
    "KERNEL",
    "STATUS",
    "AGE",
    "UID",
    *_INTERFERENCE_COLUMNS,
)
_MAX_EVICTIONS = 10  # the newest are shown, and those with units to start; -o json has all
# columns that are omitted if they are empty
_OPTIONAL_COLUMNS = ("CORES", "MEMORY", "KERNEL", "AGE", *_INTERFERENCE_COLUMNS)
_WIDE_COLUMNS = ("UID", "LOST", "OTHERS", "STEAL")
_NAME_COLUMNS = ("POD", "CONTAINER")
# the columns that a narrow terminal can omit, least important first
_DISPENSABLE_COLUMNS = ("QOS", "AGE", "MEMORY", "CORES", "INTERFERENCE", "KERNEL", "KIND", "STATUS", "CONTAINER")
_KERNEL_MARKS = ("notApplied", "unverified")  # pod-level problems that the KERNEL column already shows per container


@click.command()
@click.argument("pods", nargs=-1, metavar="[POD]...")
@add_namespace_option
@add_filename_option
@click.option("--exclusive", is_flag=True, help="Show only pods with exclusive CPUs.")
@click.option("--rejected", "--refused", "refused", is_flag=True, help="Show only rejected pods.")
@add_output_option("wide", "name")
@click.option("-w", "--watch", is_flag=True, help="Print the status again after every change, until interrupted.")
@add_socket_option
def command(
    pods: tuple[str, ...],
    namespace: str | None,
    files: tuple[Path, ...],
    exclusive: bool,
    refused: bool,
    output: str,
    watch: bool,
    socket: Path,
) -> int:
    """Show the CPUs and memory allocated to each pod, the free resources, and rejected pods with the reason.

    POD is NAME, pod/NAME or NAMESPACE/NAME, or the name of a pinned service or container. If it is omitted, all pods are shown.
    The STATUS of a pin without a process is stopped, or failed if its unit has failed.

    The KERNEL column shows whether the kernel enforces a running container's CPUs, memory nodes and CFS quota: applied, not
    applied or unknown. The INTERFERENCE column shows whether other tasks used its exclusive CPUs during the last minute;
    -o wide adds the three measurements on which that column is based. The exit status is 1 if the agent is not ready.

    On a terminal, the tables omit columns and shorten names to fit. With -o wide, or in a pipe, they are complete.

    \b
    Examples:
      pinfold status
      pinfold status web -o wide
      pinfold status -n batch --rejected
      pinfold status -o json
      pinfold status --watch
    """
    if watch:
        run_until_stopped()
    client = ControlClient(socket)
    names = [*pods, *read_pod_names(files)]
    shown: Mapping[str, object] | None = None
    while True:
        status = client.fetch_status(cached=shown is not None)
        if (current := _strip_interference_percentages(status)) != shown:
            chosen = filter_status(status, names, namespace, exclusive=exclusive, refused=refused)
            if shown is not None:
                print_line()
            elif namespace and not names:
                warn_of_unused_name("namespace", namespace, (*status["pods"], *status["refused"]))
            whole = not (names or namespace or exclusive or refused)
            lines = _format_status_lines(chosen, output, include_node_summary=whole)
            if not whole and output != "name":
                selected = _list_pod_names(chosen)
                if not names and (refused or not exclusive):
                    selected |= _list_unread_pods(status, namespace)
                lines = chain(lines, format_problems(select_for_pods(decode_problems(status), selected)))
            print_result(output, chosen, lines)
            shown = current
        if not watch:
            return 0 if status["ready"] else 1
        time.sleep(WATCH_SECONDS)


def _list_pod_names(status: Status) -> set[str]:
    return set(map(_format_namespaced_name, (*status["pods"], *status["refused"])))


def _list_unread_pods(status: Status, namespace: str | None) -> set[str]:
    """Return the pods that only a problem names, as when their manifest is invalid."""
    names = {UNKNOWN_POD}
    for problem in decode_problems(status):
        names.update(pod for pod in problem.pods if namespace is None or pod.startswith(f"{namespace}/"))
    return names - _list_pod_names(status)


def _strip_interference_percentages(status: Status) -> Mapping[str, object]:
    """Return a copy of the status with each interference measurement reduced to its level, such as "quiet".

    The percentages change with every sample, so --watch must not treat them as a status change.
    """
    return {**status, "interference": [each["level"] for each in status["interference"]]}


def filter_status(
    status: Status,
    names: Sequence[str] = (),
    namespace: str | None = None,
    *,
    exclusive: bool = False,
    refused: bool = False,
) -> Status:
    """Return the status with only the pods that match the filters. Raises NoSuchPodError if a named pod is not found."""
    admitted, rejected = list(status["pods"]), list(status["refused"])
    if names:
        known = {_format_namespaced_name(pod) for pod in (*admitted, *rejected)}
        wanted = {resolve_pod_name(name, namespace, known, problems=decode_problems(status)) for name in names}
        admitted = [pod for pod in admitted if _format_namespaced_name(pod) in wanted]
        rejected = [pod for pod in rejected if _format_namespaced_name(pod) in wanted]
    elif namespace is not None:
        admitted = [pod for pod in admitted if pod["namespace"] == namespace]
        rejected = [pod for pod in rejected if pod["namespace"] == namespace]
    if exclusive:
        admitted = [
            pod for pod in admitted if pod["cpus"] or any(each["isolation"] != "host" for each in pod["containers"])
        ]
    admitted = [] if refused and not exclusive else admitted
    uids = {pod["uid"] for pod in admitted}
    return {
        **status,
        "pods": admitted,
        "interference": [each for each in status["interference"] if each["uid"] in uids],
        "refused": [] if exclusive and not refused else rejected,
    }


def format_node_status(
    status: Status, now: float | None = None, *, wide: bool = False, width: int | None = None
) -> Iterator[str]:
    """Format the full status as lines of text.

    now: the current Unix time, used to compute ages; None omits them.
    width: the columns that the tables must fit in.
    """
    ready = toned("ready", Tone.GOOD) if status["ready"] else toned("NOT READY", Tone.BAD)
    policy = status["policy"]
    yield ready + (
        f"  CPU policy {policy['cpuManagerPolicy']}, memory policy {policy['memoryManagerPolicy']}, "
        f"topology policy {policy['topologyManagerPolicy']}, generation {status['generation']}"
    )
    if now is not None:
        yield _format_agent_summary(status["agent"], now)
    cpus = status["cpus"]
    online, reserved, shared = (
        format_cpus(CPUSet.parse(each)) for each in (cpus["online"], cpus["reserved"], cpus["shared"])
    )
    isolated = f", {format_cpus(CPUSet.parse(cpus['isolated']))} isolated" if cpus["isolated"] else ""
    yield f"{online} online, {reserved} reserved, {shared} shared{isolated}"
    if policy["cpuManagerPolicy"] == "none":
        yield toned("no container gets exclusive CPUs", Tone.WARNING) + ": cpuManagerPolicy is none"
    elif cpus["online"] == cpus["reserved"]:
        yield toned("no container gets exclusive CPUs", Tone.WARNING) + ": all CPUs are reserved"
    if status["notEnforced"]:
        yield toned("not enforced", Tone.WARNING) + f": {status['notEnforced']}"
    if count := status["enforcement"].get("not applied"):
        containers = format_count(count, "running container")
        yield toned("not applied", Tone.BAD) + f": the kernel does not enforce the allocation of {containers}"
    if isolation := status.get("hostIsolation"):
        yield _format_host_isolation(isolation)
    yield from format_problems(status["problems"])
    yield ""
    yield from format_numa_table(status["numa"], wide=wide, width=width)
    listed = set(map(_format_namespaced_name, status["pods"]))
    for held in (held for node in status["numa"] for held in node["held"] if held["pod"] not in listed):
        yield (
            f"{held['pod']} is allocated {format_cpus(CPUSet.parse(held['cpus']))}; "
            "no pod source has reported this pod yet"
        )
    if status["pods"] or status["refused"]:
        yield ""
        yield from format_pod_table(status, now, wide=wide, width=width)


def _format_status_lines(status: Status, output: str, *, include_node_summary: bool) -> Iterator[str]:
    wide, width = output == "wide", terminal_width(output)
    if output == "name":
        yield from (_format_namespaced_name(pod) for pod in (*status["pods"], *status["refused"]))
    elif include_node_summary:
        yield from format_node_status(status, time.time(), wide=wide, width=width)
    elif status["pods"] or status["refused"]:
        yield from format_pod_table(status, time.time(), wide=wide, width=width, all_reasons=True)
    else:
        yield "no matching pods"


def _format_agent_summary(agent: AgentEntry, now: float) -> str:
    page = f", status page {agent['page']}" if agent["page"] else ""
    return f"agent  PID {agent['pid']}, up {format_age(now - agent['startedSeconds'])}{page}"


def _format_host_isolation(isolation: HostIsolationEntry) -> str:
    cpus = format_cpus(CPUSet.parse(isolation["cpus"])) if isolation["cpus"] else "no exclusive CPUs"
    if waiting := isolation["waitingFor"]:
        start = f"waiting for {join_names(waiting, 2)} to start pinned"
        if not isolation["cpus"]:
            return f"host isolation: {start}"
        cpus += f"; {start}"
    line = f"host isolation ({cpus}): "
    for index, (name, part) in enumerate(isolation["parts"].items()):
        state = toned(part["state"], Tone.GOOD if part["state"] == "isolated" else Tone.WARNING)
        pending = f" [waiting for {join_names(names, 2)}]" if (names := part["pending"]) else ""
        exempt = f" except {join_names(part['exempt'], 2)}" if part["exempt"] else ""
        line += f"{'; ' if index else ''}{name} " + state + pending + exempt
    return line


def format_numa_table(nodes: Sequence[NUMAEntry], *, wide: bool, width: int | None = None) -> Iterator[str]:
    """Yield a table of the free resources on each NUMA node.

    Memory is shown if the memory manager allocates it. Nodes with neither CPUs nor memory share one line below the table.

    wide: also show hugepages.
    width: the columns that the table must fit in. Long CPU lists are then replaced by their sizes.
    """
    kinds = dict.fromkeys(table["type"] for node in nodes for table in node["memory"] if table["allocatable"])
    kinds = {kind: None for kind in kinds if wide or kind == "memory"}
    isolated = ("FREE ISOLATED",) if any(node["freeIsolated"] for node in nodes) else ()
    empty = CPUSet.of(node["node"] for node in nodes if not node["cpus"] and not node["hasMemory"])
    rows = []
    for node in (each for each in nodes if each["node"] not in empty):
        free = {table["type"]: _format_free_memory(table) for table in node["memory"] if table["allocatable"]}
        held = sum(len(CPUSet.parse(each["cpus"])) for each in node["held"])
        rows.append(
            (
                str(node["node"]),
                _format_cpu_list(node["cpus"]),
                _format_cpu_list(node["reserved"]),
                format_count(held, "CPU"),
                _format_cpu_list(node["shared"]),
                *(_format_cpu_list(node["freeIsolated"]) for _ in isolated),
                *(free.get(kind, "") for kind in kinds),
            )
        )
    heads = ("NUMA", "CPUS", "RESERVED", "ALLOCATED", "FREE", *isolated, *(f"FREE {k.upper()}" for k in kinds))
    yield from table_lines(heads, rows, width=width)
    if empty:
        yield f"no CPUs and no memory: NUMA node{'s' if len(empty) > 1 else ''} {empty}"


def _format_cpu_list(cpus: str) -> Cell:
    """Name the CPUs with their noun, because a bare ID would be read as a count."""
    listed = CPUSet.parse(cpus)
    return Cell(format_cpus(listed) if listed else "", brief=format_count(len(listed), "CPU"))


def _format_free_memory(memory_state: NUMAMemory) -> Cell:
    free = format_bytes(memory_state["free"])
    return Cell(f"{free} of {format_bytes(memory_state['allocatable'])}", brief=free)


def format_pod_table(
    status: Status,
    now: float | None = None,
    *,
    wide: bool = False,
    all_reasons: bool = False,
    width: int | None = None,
) -> Iterator[str]:
    """Yield a table row for each container, followed by notes about the pods.

    all_reasons: show why each container in the shared pool has no exclusive CPUs. `wide` implies this.
    width: the columns that the table must fit in.
    """
    status = attach_measurements_to_pods(without_rejected_edits(status))
    nodes = {node["node"]: CPUSet.parse(node["cpus"]) for node in status["numa"]}
    rows: list[dict[str, str | Cell]] = [*_build_pod_table_rows(pod, nodes, now) for pod in status["pods"]]
    rows += [
        {
            "POD": _format_namespaced_name(pod),
            "QOS": pod["qos"],
            "STATUS": Cell("rejected", Tone.BAD),
            "UID": pod["uid"],
        }
        for pod in status["refused"]
    ]
    heads = [head for head in _COLUMNS if any(row.get(head) for row in rows) or head not in _OPTIONAL_COLUMNS]
    heads = [head for head in heads if wide or head not in _WIDE_COLUMNS]
    layout = TableLayout(_rank_dispensable_columns(rows), _NAME_COLUMNS)
    yield from table_lines(heads, [[row.get(head, "") for head in heads] for row in rows], width=width, layout=layout)
    yield from _format_pod_notes(status, all_reasons=wide or all_reasons)


def _rank_dispensable_columns(rows: Sequence[Mapping[str, str | Cell]]) -> list[str]:
    """Return the columns that can be omitted, least important first. The first are those that say nothing.

    A column is never omitted if it shows a problem or a pod shared pool, or if it distinguishes the rows of one pod.
    """
    cells = {head: {row.get(head, "") for row in rows} - {""} for head in _DISPENSABLE_COLUMNS}
    silent = {Cell("unknown", Tone.WARNING), "admitted", "running"}

    def is_required(head: str) -> bool:
        if head == "CONTAINER":
            return len({row["UID"] for row in rows}) < len(rows)
        tones = {each.tone for each in cells[head] - silent if isinstance(each, Cell)}
        return bool(tones & {Tone.WARNING, Tone.BAD}) or Isolation.POD.words in cells[head]

    return sorted((head for head in cells if not is_required(head)), key=lambda head: not cells[head] <= silent)


def _format_pod_notes(status: Status, *, all_reasons: bool) -> Iterator[str]:
    for pod in status["pods"]:
        name = _format_namespaced_name(pod)
        if (unit := pod.get("unit")) and unit != f"{pod['name']}.service":
            yield f"{name} pins {unit}"
        yield from _format_findings(name, pod)
        if granted := pod.get("cpuPreferences"):
            idle = union(CPUSet.parse(each.get("idleCpus", "")) for each in pod["containers"])
            yield f"{name} has the CPU preferences {describe_granted(granted, idle)}"
        if claimed := pod.get("claimedDevices"):
            yield f"{name} has claimed {describe_claimed_devices(claimed)}"
        if reservation := pod["reservation"]:
            cpus = [format_cpus(CPUSet.parse(reservation["cpus"]))] if reservation["cpus"] else []
            amounts = ", ".join((*cpus, *map(format_memory_block, reservation["memory"])))
            # slow, and rarely needed

            purpose = "what it has lost" if pod["degradedReason"] in SHORTAGE_REASONS else "its resize"
            yield f"{name} " + toned("has room set aside", Tone.WARNING) + f" for {purpose}: {amounts}"
        for reason in _list_shared_pool_reasons(pod, per_container=all_reasons):
            yield f"{name} shares CPUs: {format_cause(reason)}"
        if has_interference(pod):
            yield f"{name} " + toned("disturbed", Tone.WARNING) + f": `pinfold explain {name}` shows the cause"
    for rejected in status["refused"]:
        name, message = _format_namespaced_name(rejected), format_cause(rejected["message"])
        yield f"{name} " + toned("rejected", Tone.BAD) + f": {rejected['reason']}: {message}"
        if rejected["hint"]:
            yield f"  hint: {replace_cores_with_cpus(rejected['hint'])}"
    listed = _list_pod_names(status)
    evictions = [each for each in status.get("evictions", ()) if listed & {each["pod"], each["reclaimer"]}]

    for index, each in enumerate(evictions):
        if index < len(evictions) - _MAX_EVICTIONS and not each["units"]:
            continue
        verb = {"stopping": "is being evicted", "waiting": "evicted"}.get(each["phase"], "was evicted")
        tone = Tone.PLAIN if each["phase"] == "finished" else Tone.WARNING
        message = replace_cores_with_cpus(each["message"])
        yield f"{each['pod']} " + toned(verb, tone) + f" for {each['reclaimer']}: {message}"
        yield from (f"  {line}" for line in describe_pending_starts(each))
    if status["refused"]:
        yield "rejected pods are retried automatically when resources are released"


def _format_findings(name: str, pod: PodEntry) -> Iterator[str]:
    for finding in pod["findings"]:
        if finding["kind"] == "whyShared":  # see `_list_shared_pool_reasons`
            continue
        label = f"resize {pod['resize']}" if finding["kind"] == "resize" else finding["label"]
        is_plain = finding["severity"] == "note" and finding["kind"] != "resize"
        has_hint = finding["remedy"] == pod["resizeHint"] != ""
        text = finding["message"] if has_hint else describe_finding(finding)
        yield f"{name} " + toned(label, Tone.PLAIN if is_plain else Tone.WARNING) + f": {format_cause(text)}"
        if has_hint:
            yield f"  hint: {finding['remedy']}"


def _list_shared_pool_reasons(pod: PodEntry, *, per_container: bool) -> list[str]:
    """Return the reasons why a pod uses the shared pool. Reasons already shown as pod warnings are omitted.

    per_container: return one reason per container instead of one for the whole pod.
    """
    if "waiting" in pod:
        return []
    # a container in a pod shared pool is pinned, and its row says so
    unpinned = [container for container in pod["containers"] if container["isolation"] != Isolation.POD]
    reasons = [each["whyShared"] for each in unpinned] if per_container else [pod["whyShared"]]
    warnings = [*(mark["message"], describe_finding(mark)) for mark in list_marks(pod)]
    return [each for each in dict.fromkeys(reasons) if each and each not in warnings]


def _list_pod_and_container_allocations(pod: PodEntry) -> Sequence[ContainerEntry]:
    """Return one entry per table row: the pod itself if it has a pod-level allocation, then its containers.

    The containers of a waiting pod have no CPUs.
    """
    if "waiting" in pod:
        return [{**container, "cpus": ""} for container in pod["containers"]]
    whole: ContainerEntry = {
        "name": "",
        "cpus": pod["cpus"] or "",
        "isolation": "",
        "memory": pod["memory"],
        "coreTypes": pod.get("coreTypes", {}),
        "whyShared": "",
        "enforcement": None,
        "enforcementReason": "",
    }
    return [*([whole] if pod["cpus"] or pod["memory"] else []), *pod["containers"]]


def _build_pod_table_rows(
    pod: PodEntry, cpus_by_numa_node: Mapping[int, CPUSet], now: float | None
) -> Iterator[dict[str, str | Cell]]:
    """Yield the table rows of a pod, each as a mapping from column name to cell."""
    marked = next((mark["label"] for mark in list_marks(pod) if mark["kind"] not in _KERNEL_MARKS), "")
    marked = get_idle_state(pod) or marked
    since = pod["admittedSeconds"]
    for part in _list_pod_and_container_allocations(pod):
        cpus, outcome = CPUSet.parse(part["cpus"]), part["enforcement"]
        kind = Isolation(part["isolation"]).words if part["isolation"] else "pod-level"
        nodes = [node for node, own in cpus_by_numa_node.items() if own & cpus]
        is_shared = part["isolation"] == Isolation.HOST
        yield {
            "POD": _format_namespaced_name(pod),
            "CONTAINER": part["name"] or "(pod)",
            "QOS": pod["qos"],
            "CPUS": Cell(part["cpus"], brief="shared" if is_shared and cpus else None),
            "KIND": (kind if nodes else Cell("offline", Tone.WARNING)) if cpus else "",
            "CORES": format_core_types(part.get("coreTypes", {})),
            "NUMA": Cell(",".join(map(str, nodes)), brief=str(CPUSet.of(nodes))),
            "MEMORY": ", ".join(format_memory_block(block) for block in part["memory"]),
            "KERNEL": Cell(outcome, _choose_tone(outcome, "applied", "not applied")) if outcome else "",
            "STATUS": Cell(marked, Tone.WARNING) if marked else pod["phase"],
            "AGE": format_age(now - since) if since and now is not None else "",
            "UID": pod["uid"],
            **_format_interference_columns(pod["readings"].get(part["name"])),
        }


def _format_interference_columns(measurement: Measurement | None) -> Mapping[str, str | Cell]:
    if measurement is None:
        return {}
    level = Cell(summarize_measurement(measurement), _choose_tone(measurement["level"], "quiet", "disturbed"))
    return {"INTERFERENCE": level, **{name.upper(): format_percent(measurement[name]) for name in MEASURES}}


def _choose_tone(value: str, good: str, bad: str) -> Tone:
    return {good: Tone.GOOD, bad: Tone.BAD}.get(value, Tone.WARNING)


def format_memory_block(block: BlockEntry) -> str:
    """Format a memory block, such as "4 GiB on NUMA 0"."""
    kind = "" if block["type"] == "memory" else f"{block['type']} "
    return f"{kind}{format_bytes(block['size'])} on NUMA {','.join(map(str, block['numa']))}"


def _format_namespaced_name(pod: PodIdentity) -> str:
    return f"{pod['namespace']}/{pod['name']}"

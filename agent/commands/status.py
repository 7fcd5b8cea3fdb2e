"""`pinfold status`: shows the CPUs and memory of every pod."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from agent.commands.options import namespace_option, socket_option
from agent.commands.output import output_option, show
from agent.commands.pods import files_option, names_in_files
from agent.errors import BadInputError
from agent.formats.interference import MEASURES, is_disturbed, percent, summary, with_readings
from agent.formats.pod_names import full_names, similar_pod
from agent.formats.safe_text import visible
from agent.formats.table import POD_MARKS, Cell, Tone, cpu_names, format_age, table_lines, toned
from agent.formats.topology_text import format_bytes
from agent.model.cpuset import CPUSet
from agent.model.isolation import Isolation
from agent.serve.control_client import ControlClient

WATCH_SECONDS = 1.0
_MEASURED = ("INTERFERENCE", "LOST", "OTHERS", "STEAL")
_HEADS = ("POD", "CONTAINER", "QOS", "CPUS", "KIND", "NUMA", "MEMORY", "KERNEL", "STATUS", "AGE", "UID", *_MEASURED)
_SPARSE = ("MEMORY", "KERNEL", "AGE", *_MEASURED)  # columns that are left out where they are empty
_WIDE = ("UID", "LOST", "OTHERS", "STEAL")
_OWN_COLUMN = ("notApplied", "unverified")  # marks that KERNEL shows for each container
_OUTCOME_TONES = {"applied": Tone.GOOD, "not applied": Tone.BAD}
_LEVEL_TONES = {"quiet": Tone.GOOD, "disturbed": Tone.BAD}


class NoSuchPodError(BadInputError):
    """A pod that is asked for is neither here nor refused."""

    hint = "see pinfold status -o name for all that are here"


@click.command()
@click.argument("pods", nargs=-1, metavar="[POD]...")
@namespace_option
@files_option
@click.option("--exclusive", is_flag=True, help="Only pods with CPUs of their own.")
@click.option("--refused", is_flag=True, help="Only pods that were refused.")
@output_option("wide", "name")
@click.option("-w", "--watch", is_flag=True, help="Show it again after every change, until interrupted.")
@socket_option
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
    """Show the CPUs and memory of every pod, what is free, and which pods were refused and why.

    POD is NAME, pod/NAME or NAMESPACE/NAME; without it every pod is shown. The column KERNEL says whether the tasks of a
    running container really have its CPUs, memory nodes and quota: applied, not applied or unknown. INTERFERENCE says
    whether other tasks took time on its exclusive CPUs during the last minute; -o wide has all three measures.
    Exit status 1 if the agent is not ready.

    \b
    Examples:
      pinfold status
      pinfold status web -o wide
      pinfold status -n batch --refused
      pinfold status -o json
      pinfold status --watch
    """
    client = ControlClient(socket)
    names = [*pods, *names_in_files(files)]
    shown: Mapping[str, Any] | None = None
    while True:
        status = client.call("status", {})
        if (current := _without_shares(status)) != shown:
            chosen = selected(status, names, namespace, exclusive=exclusive, refused=refused)
            if shown is not None:
                click.echo()
            whole = not (names or namespace or exclusive or refused)
            show(output, chosen, _lines(chosen, output, whole=whole))
            shown = current
        if not watch:
            return 0 if status["ready"] else 1
        time.sleep(WATCH_SECONDS)


def _without_shares(status: Mapping[str, Any]) -> Mapping[str, Any]:
    """Reduce each reading of interference to its level, since the shares change with every sample."""
    return {**status, "interference": [each["level"] for each in status.get("interference", ())]}


def selected(
    status: Mapping[str, Any],
    names: Sequence[str] = (),
    namespace: str | None = None,
    *,
    exclusive: bool = False,
    refused: bool = False,
) -> Mapping[str, Any]:
    """The status with these pods only, all where nothing is asked for. Raises NoSuchPodError."""
    here, turned_away = list(status["pods"]), list(status["refused"])
    if names:
        known = {_name(pod) for pod in (*here, *turned_away)}
        wanted = {_known(name, namespace, known) for name in names}
        here, turned_away = ([pod for pod in pods if _name(pod) in wanted] for pods in (here, turned_away))
    elif namespace is not None:
        here, turned_away = ([pod for pod in pods if pod["namespace"] == namespace] for pods in (here, turned_away))
    if exclusive:
        here = [pod for pod in here if pod["cpus"] or any(each["isolation"] != "host" for each in pod["containers"])]
    here = [] if refused and not exclusive else here
    uids = {pod["uid"] for pod in here}
    return {
        **status,
        "pods": here,
        "interference": [each for each in status.get("interference", ()) if each["uid"] in uids],
        "refused": [] if exclusive and not refused else turned_away,
    }


def _known(name: str, namespace: str | None, known: set[str]) -> str:
    candidates = full_names(name, namespace)
    for each in candidates:
        if each in known:
            return each
    raise NoSuchPodError(f"no pod {visible(candidates[-1])} is here", hint=similar_pod(candidates[-1], known) or None)


def render(status: Mapping[str, Any], now: float | None = None, *, wide: bool = False) -> Iterator[str]:
    """The whole status as lines for people. now: Unix time, for ages; None leaves them out."""
    ready = toned("ready", Tone.GOOD) if status["ready"] else toned("NOT READY", Tone.BAD)
    policy = status["policy"]
    yield (
        f"{ready}  CPU policy {policy['cpuManagerPolicy']}, memory policy {policy['memoryManagerPolicy']}, "
        f"topology policy {policy['topologyManagerPolicy']}, generation {status['generation']}"
    )
    if now is not None and "agent" in status:  # an agent of an earlier version says less
        yield _agent(status["agent"], now)
    cpus = status["cpus"]
    names = {key: cpu_names(CPUSet.parse(cpus[key])) for key in ("online", "reserved", "shared")}
    isolated = f", {cpu_names(CPUSet.parse(cpus['isolated']))} isolated" if cpus.get("isolated") else ""
    yield f"{names['online']} online, {names['reserved']} reserved, {names['shared']} shared{isolated}"
    if policy["cpuManagerPolicy"] == "none":
        yield toned("no container gets CPUs of its own", Tone.WARNING) + ": cpuManagerPolicy is none"
    elif cpus["online"] == cpus["reserved"]:
        yield toned("no container gets CPUs of its own", Tone.WARNING) + ": all CPUs are reserved"
    if status.get("notEnforced"):
        yield f"{toned('not enforced', Tone.WARNING)}: {visible(status['notEnforced'])}"
    elif status["paused"]:  # an agent of an earlier version
        yield toned("paused", Tone.WARNING) + ": no new exclusive CPUs (pinfold pause --off)"
    if count := status.get("enforcement", {}).get("not applied"):
        containers = f"{count} running container{'s' * (count != 1)}"
        yield f"{toned('not applied', Tone.BAD)}: the kernel does not enforce the allocation of {containers}"
    if isolation := status.get("hostIsolation"):
        yield _host_isolation(isolation)
    for problem in status["problems"]:
        yield f"{toned('problem', Tone.WARNING)}  {visible(problem)}"
    yield ""
    yield from _numa(status["numa"], wide=wide)
    listed = set(map(_name, status["pods"]))
    for held in (held for node in status["numa"] for held in node["held"] if held["pod"] not in listed):
        yield f"{visible(held['pod'])} holds {cpu_names(CPUSet.parse(held['cpus']))}; no source has listed this pod yet"
    if status["pods"] or status["refused"]:
        yield ""
        yield from pod_lines(status, now, wide=wide)


def _lines(status: Mapping[str, Any], output: str, *, whole: bool) -> Iterator[str]:
    if output == "name":
        yield from (_name(pod) for pod in (*status["pods"], *status["refused"]))
    elif whole:
        yield from render(status, time.time(), wide=output == "wide")
    elif status["pods"] or status["refused"]:
        yield from pod_lines(status, time.time(), wide=output == "wide", all_reasons=True)
    else:
        yield "no such pods"


def _agent(agent: Mapping[str, Any], now: float) -> str:
    page = f", status page {agent['page']}" if agent["page"] else ""
    return f"agent  PID {agent['pid']}, for {format_age(now - agent['startedSeconds'])}{page}"


def _host_isolation(isolation: Mapping[str, Any]) -> str:
    parts = []
    for name, part in isolation["parts"].items():
        state = toned(part["state"], Tone.GOOD if part["state"] == "isolated" else Tone.WARNING)
        first, more = ", ".join(part["exempt"][:2]), len(part["exempt"]) - 2
        exempt = f" except {visible(first)}" + (f" and {more} more" if more > 0 else "") if first else ""
        parts.append(f"{name} {state}{exempt}")
    cpus = cpu_names(CPUSet.parse(isolation["cpus"])) if isolation["cpus"] else "no exclusive CPUs"
    return f"host isolation ({cpus}): {'; '.join(parts)}"


def _numa(nodes: Sequence[Mapping[str, Any]], *, wide: bool) -> Iterator[str]:
    """The room on every NUMA node. A column for memory, where the memory manager gives it away; wide: also for hugepages."""
    kinds = dict.fromkeys(table["type"] for node in nodes for table in node["memory"] if table["allocatable"])
    kinds = {kind: None for kind in kinds if wide or kind == "memory"}
    isolated = ("FREE ISOLATED",) if any(node.get("freeIsolated") for node in nodes) else ()
    rows = []
    for node in nodes:
        free = {table["type"]: _free(table) for table in node["memory"] if table["allocatable"]}
        held = sum(len(CPUSet.parse(each["cpus"])) for each in node["held"])
        rows.append(
            (
                str(node["node"]),
                node["cpus"],
                node["reserved"],
                f"{held} CPU{'s' if held != 1 else ''}",
                node["shared"],
                *(node["freeIsolated"] for _ in isolated),
                *(free.get(kind, "") for kind in kinds),
            )
        )
    yield from table_lines(
        ("NUMA", "CPUS", "RESERVED", "HELD", "FREE", *isolated, *(f"FREE {k.upper()}" for k in kinds)), rows
    )


def _free(table: Mapping[str, Any]) -> str:
    return f"{format_bytes(table['free'])} of {format_bytes(table['allocatable'])}"


def pod_lines(
    status: Mapping[str, Any], now: float | None = None, *, wide: bool = False, all_reasons: bool = False
) -> Iterator[str]:
    """A line for each container, then what is to be said about pods.

    all_reasons: say of every shared container why it is shared, as `wide` does.
    """
    status = with_readings(status)
    nodes = {node["node"]: CPUSet.parse(node["cpus"]) for node in status["numa"]}
    rows: list[dict[str, str | Cell]] = [row for pod in status["pods"] for row in _pod_rows(pod, nodes, now)]
    rows += [
        {"POD": _name(pod), "QOS": pod.get("qos", ""), "STATUS": Cell("refused", Tone.BAD), "UID": pod["uid"]}
        for pod in status["refused"]
    ]
    heads = [head for head in _HEADS if any(row.get(head) for row in rows) or head not in _SPARSE]
    heads = [head for head in heads if wide or head not in _WIDE]
    yield from table_lines(heads, [[row.get(head, "") for head in heads] for row in rows])
    for pod in status["pods"]:
        for mark, word in {**POD_MARKS, "resizeMessage": f"resize {pod['resize']}"}.items():
            if pod.get(mark):
                yield f"{_name(pod)} {toned(word, Tone.WARNING)}: {visible(pod[mark])}"
        if pod.get("resizeHint"):
            yield f"  hint: {visible(pod['resizeHint'])}"
        for reason in _sharing_reasons(pod, every=wide or all_reasons):
            yield f"{_name(pod)} shares CPUs: {visible(reason)}"
        if is_disturbed(pod):
            name = visible(_name(pod))
            yield f"{name} {toned('disturbed', Tone.WARNING)}: `pinfold explain {name}` names the cause"
    for pod in status["refused"]:
        yield f"{visible(_name(pod))} {toned('refused', Tone.BAD)}: {visible(pod['reason'])}: {visible(pod['message'])}"
        if pod["hint"]:
            yield f"  hint: {visible(pod['hint'])}"
    if status["refused"]:
        yield "refused pods are tried again by themselves whenever something becomes free"


def _sharing_reasons(pod: Mapping[str, Any], *, every: bool) -> list[str]:
    """Return why a pod shares CPUs, except what one of its marks says. every: for each of its containers."""
    reasons = dict.fromkeys(each.get("whyShared", "") for each in (pod["containers"] if every else [pod]))
    return [each for each in reasons if each and each not in map(pod.get, POD_MARKS)]


def _parts(pod: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    """What of a pod has a line: the pod itself where it holds something as one, then its containers."""
    whole = {"name": "", "cpus": pod["cpus"] or "", "isolation": "", "memory": pod["memory"]}
    return [*([whole] if pod["cpus"] or pod["memory"] else []), *pod["containers"]]


def _pod_rows(
    pod: Mapping[str, Any], nodes: Mapping[int, CPUSet], now: float | None
) -> Iterator[dict[str, str | Cell]]:
    """Head of a column -> its cell, for each part of the pod."""
    marked = next((word for mark, word in POD_MARKS.items() if pod.get(mark) and mark not in _OWN_COLUMN), "")
    since = pod.get("admittedSeconds")
    for part in _parts(pod):
        cpus, outcome = CPUSet.parse(part["cpus"]), part.get("enforcement")
        kind = Isolation(part["isolation"]).words if part["isolation"] else "the pod's"
        yield {
            "POD": _name(pod),
            "CONTAINER": part["name"] or "(pod)",
            "QOS": pod["qos"],
            "CPUS": part["cpus"],
            "KIND": kind if cpus else "",
            "NUMA": ",".join(str(node) for node, own in nodes.items() if own & cpus),
            "MEMORY": ", ".join(amount(block) for block in part["memory"]),
            "KERNEL": Cell(outcome, _OUTCOME_TONES.get(outcome, Tone.WARNING)) if outcome else "",
            "STATUS": Cell(marked, Tone.WARNING) if marked else pod["phase"],
            "AGE": format_age(now - since) if since and now is not None else "",
            "UID": pod["uid"],
            **_interference_cells(pod["readings"].get(part["name"])),
        }


def _interference_cells(reading: Mapping[str, Any] | None) -> Mapping[str, str | Cell]:
    if reading is None:
        return {}
    level = Cell(summary(reading), _LEVEL_TONES.get(reading["level"], Tone.WARNING))
    return {"INTERFERENCE": level, **{name.upper(): percent(reading[name]) for name in MEASURES}}


def amount(block: Mapping[str, Any]) -> str:
    """A memory block for people."""
    kind = "" if block["type"] == "memory" else f"{block['type']} "
    return f"{kind}{format_bytes(block['size'])} on NUMA {','.join(map(str, block['numa']))}"


def _name(pod: Mapping[str, Any]) -> str:
    return f"{pod['namespace']}/{pod['name']}"

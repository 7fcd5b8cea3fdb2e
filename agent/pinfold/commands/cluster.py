"""The work of `kubectl pinfold`: nodes, pods, fit and wait.

For a user who cannot list the pods of all namespaces, `pods` prints a warning, and detects a stopped agent only by its missing
heartbeat.
"""

import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial
from itertools import chain, islice
from pathlib import Path

import click

from pinfold.errors import AgentError, BadInputError
from pinfold.occupancy.cluster.nodes import (
    Fleet,
    decode_object_name,
    has_startup_taint,
    with_startup_taint,
)
from pinfold.support.output import print_line
from pinfold.support.parsing.go_durations import duration
from pinfold.support.progress import report_progress
from pinfold.tools.kubectl.client import NODES, PODS, Kubectl, Selection
lazy from pinfold.commands.common.pod_arguments import MAX_FILE_BYTES, read_manifest_files
lazy from pinfold.parts.queues.formats.queue_objects import decode_node
lazy from pinfold.pods.formats.workloads.pod_templates import DecodedTemplateFile
lazy from pinfold.tools.kubectl.fleet import fetch_fleet
lazy from pinfold.tools.kubectl.printer import Printer
lazy from pinfold.tools.kubectl.rules.fit import evaluate_workload_fit
lazy from pinfold.tools.kubectl.rules.output import (
    NODE_COLUMNS_WIDE,
    POD_COLUMNS_WIDE,
    build_fit_output,
    build_node_output,
    build_pod_output,
    format_fit_summary,
)
lazy from pinfold.tools.kubectl.rules.pods import decode_fleet_pod, read_node_name
lazy from pinfold.tools.kubectl.rules.workloads import Workload, WorkloadError, decode_workloads
lazy from pinfold.tools.kubectl.waiting import PodWaiter

_MAX_HELD_PODS = 2000  # undecoded, while the data of their nodes is read; more pods are taken to run on all nodes
_POD_KINDS = ("pod", "pods", "po")


class NotFoundError(AgentError):
    """A requested object does not exist."""

    exit_status = 1
    hint = "check the name, the namespace and the selectors"


class NotPinnedError(AgentError):
    """A pod's size is not known to be pinned."""

    exit_status = 1
    hint = "`kubectl describe pod` shows the pod's Events; see `pinfold docs resize`"


@dataclass
class Session:
    """The global flags of one invocation, and a client for the selected cluster."""

    flags: dict[str, list[str]]  # forwarded to kubectl
    namespace: str
    chunk_size: int
    agent_selector: str

    @cached_property
    def kubectl(self) -> Kubectl:
        return Kubectl(self.flags, self.chunk_size)

    def fetch_fleet(self, node_names: Collection[str] | None) -> Fleet:
        return fetch_fleet(self.kubectl, self.agent_selector, node_names)


def run_nodes(
    session: Session, names: tuple[str, ...], selector: str, output: str, no_headers: bool, sort_by: str
) -> None:
    printer, names = Printer(output, no_headers, sort_by), _strip_kind_prefix(names, "node", "nodes", "no")
    is_tainted = {
        decode_object_name(each): has_startup_taint(each)
        for each in session.kubectl.list_each(Selection(NODES, labels=selector).split_by_name(names))
    }
    _raise_if_not_found(names, is_tainted, "nodes")
    fleet = session.fetch_fleet(set(names or is_tainted) if names or selector else None)
    results = [
        build_node_output(with_startup_taint(node) if is_tainted[node.name] else node, fleet.now_seconds)
        for node in map(fleet.get_node, names or is_tainted)
    ]
    printer.print(results, wide_columns=NODE_COLUMNS_WIDE, single=len(names) == 1)
    if not results and printer.is_table:
        print_line("No resources found", err=True)


def run_pods(
    session: Session,
    names: tuple[str, ...],
    all_namespaces: bool,
    selector: str,
    field_selector: str,
    states: tuple[str, ...],
    output: str,
    no_headers: bool,
    sort_by: str,
) -> None:
    printer, names = Printer(output, no_headers, sort_by), _strip_kind_prefix(names, *_POD_KINDS)
    if names and all_namespaces:
        raise click.UsageError("a pod cannot be retrieved by name across all namespaces")
    namespace = "" if all_namespaces else session.namespace or session.kubectl.namespace
    listed = session.kubectl.list_each(Selection(PODS, namespace, selector, field_selector).split_by_name(names))
    first = list(islice(listed, _MAX_HELD_PODS))
    is_narrow = len(first) < _MAX_HELD_PODS and bool(namespace or selector or field_selector)
    node_of = cache(session.fetch_fleet(set(map(read_node_name, first)) - {""} if is_narrow else None).get_node)
    found = [decode_fleet_pod(each, node_of) for each in chain(first, listed)]
    _raise_if_not_found(names, (each.name for each in found), "pods", f" in namespace {namespace}")
    shown = [
        each for each in found if (not names or each.name in names) and (not states or each.pinning.state in states)
    ]
    results = [build_pod_output(each, with_namespace=all_namespaces, is_named=bool(names)) for each in shown]
    printer.print(results, wide_columns=POD_COLUMNS_WIDE, single=len(names) == len(results) == 1)
    if not results and printer.is_table:
        print_line(f"No resources found in {namespace} namespace." if namespace else "No resources found", err=True)


def run_fit(
    session: Session, files: tuple[Path, ...], selector: str, output: str, no_headers: bool, sort_by: str
) -> int:
    printer = Printer(output, no_headers, sort_by)
    if not files:
        raise click.UsageError("specify a manifest with -f FILE")
    workloads: list[Workload] = []
    unchecked: list[DecodedTemplateFile] = []
    print_note = partial(print_line, err=True)
    for name, data in read_manifest_files(files):
        workloads += decode_workloads(data, name, MAX_FILE_BYTES, on_note=print_note, on_unchecked=unchecked.append)
    if unchecked and not workloads:
        raise unchecked[0].errors[0]
    if not workloads:
        hint = "specify a Pod, or an object with a pod template such as a Deployment"
        raise WorkloadError(f"{', '.join(map(str, files))}: no workload found", hint=hint)
    listed = [decode_node(each) for each in session.kubectl.list(Selection(NODES, labels=selector))]
    fleet = session.fetch_fleet({node.name for node in listed} if selector else None)
    candidates = [(node, fleet.get_node(node.name)) for node in listed]
    report_progress(f"checking {len(candidates)} nodes")
    fits = [evaluate_workload_fit(workload, candidates) for workload in workloads]
    printer.print(
        [
            build_fit_output(each.workload.name, node, with_workload=len(fits) > 1)
            for each in fits
            for node in each.nodes
        ]
    )
    for each in fits:
        print_line(format_fit_summary(each), err=True)
    for file in unchecked:
        for error in file.errors:
            print_note(f"not checked: {error} ({error.hint})")
    if not all(each.all_replicas_fit for each in fits):
        return 1
    return BadInputError.exit_status if any(file.has_unchecked_requests for file in unchecked) else 0


def run_wait(session: Session, names: tuple[str, ...], selector: str, resource: str, timeout: str) -> None:
    if (seconds := duration(timeout)) is None:
        raise click.BadParameter(f"{timeout!r} is not a duration; write 30s or 2m", param_hint="--timeout")
    deadline = time.monotonic() + seconds
    names = _parse_pod_names(names, selector)
    namespace = session.namespace or session.kubectl.namespace
    report_progress("waiting until the pods are pinned")
    obstacles = PodWaiter(
        kubectl=session.kubectl,
        namespace=namespace,
        names=frozenset(names),
        selector=selector,
        needs_cpus=resource == "cpus",
        deadline=deadline,
    ).wait()
    _raise_if_not_found(names, obstacles, "pods", f" in namespace {namespace}")
    if not obstacles:
        raise NotFoundError(f"no unfinished pod matches {selector} in namespace {namespace}")
    failures = []
    for name in names or obstacles:
        if (obstacle := obstacles[name]) is None:
            print_line(f"pod/{name} pinned")
        else:
            failures.append(f"pod {namespace}/{name} is not pinned at its requested size: {obstacle.reason}")
    if failures:
        raise NotPinnedError("; ".join(failures))


def _parse_pod_names(arguments: Sequence[str], selector: str) -> tuple[str, ...]:
    """Accept what `kubectl wait` does: `db`, `pod/db`, `pod db` and `pod -l app=db`. Raises UsageError."""
    has_kind = bool(arguments) and arguments[0] in _POD_KINDS and (len(arguments) > 1 or bool(selector))
    names = tuple(dict.fromkeys(_strip_kind_prefix(arguments[has_kind:], *_POD_KINDS)))
    if other := next((name for name in names if "/" in name), ""):
        raise click.UsageError(f"{other} is not a pod; select a workload's pods by their labels, as in -l app=db")
    if bool(names) == bool(selector):
        raise click.UsageError("specify either the names of pods, or a selector with -l")
    return names


def _strip_kind_prefix(names: Sequence[str], *kinds: str) -> tuple[str, ...]:
    """Return the names without the KIND/ prefix that `kubectl get -o name` prints, so that pod/web becomes web."""
    return tuple(name.partition("/")[2] if "/" in name and name.partition("/")[0] in kinds else name for name in names)


def _raise_if_not_found(
    requested_names: Sequence[str], existing_names: Iterable[str], kind: str, message_suffix: str = ""
) -> None:
    if missing := sorted(set(requested_names) - set(existing_names)):
        raise NotFoundError(f"{kind} {', '.join(missing)} not found{message_suffix}")

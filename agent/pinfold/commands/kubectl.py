"""The commands of `kubectl pinfold`: nodes, pods, fit and wait."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Any, TypeVar

import click

from pinfold import __version__
from pinfold.commands.cli import run_command
from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.pod_arguments import MAX_FILE_BYTES, add_filename_option, read_manifest_files
from pinfold.errors import AgentError, BadInputError
from pinfold.occupancy.annotations.status import PodState
from pinfold.occupancy.cluster.nodes import (
    Fleet,
    decode_object_name,
    decode_published_topology,
    has_startup_taint,
    index_agent_pods_by_node,
    select_agent_pods,
    with_startup_taint,
)
from pinfold.parts.queues.formats.queue_objects import decode_node
from pinfold.pods.formats.workloads.pod_templates import DecodedTemplateFile
from pinfold.support.output import print_line
from pinfold.support.parsing.go_durations import duration
from pinfold.tools.kubectl.client import NODES, PODS, TOPOLOGIES, ForbiddenError, Kubectl
from pinfold.tools.kubectl.printer import FORMATS, Printer
from pinfold.tools.kubectl.rules.fit import evaluate_workload_fit
from pinfold.tools.kubectl.rules.output import (
    NODE_COLUMNS_WIDE,
    POD_COLUMNS_WIDE,
    build_fit_output,
    build_node_output,
    build_pod_output,
    format_fit_summary,
)
from pinfold.tools.kubectl.rules.pods import decode_fleet_pod
from pinfold.tools.kubectl.rules.workloads import Workload, WorkloadError, decode_workloads
from pinfold.tools.kubectl.waiting import PodWaiter

_F = TypeVar("_F", bound=Callable[..., Any])

# The flags of `kubectl options` that are forwarded to kubectl: name -> (short name, help). Flags without help are
# hidden.
_KUBECTL_FLAGS = {
    "kubeconfig": ("", "Path to the kubeconfig file.  [default: $KUBECONFIG, or ~/.kube/config]"),
    "context": ("", "The kubeconfig context to use."),
    "request-timeout": (
        "",
        "Timeout for each request, such as 10s. The other flags of `kubectl options` are also supported.",
    ),
    "server": ("-s", ""),
    "v": ("-v", ""),
    **dict.fromkeys(
        ("as", "as-group", "as-uid", "as-user-extra", "cluster", "user", "token", "username", "password"), ("", "")
    ),
    **dict.fromkeys(("certificate-authority", "client-certificate", "client-key", "tls-server-name"), ("", "")),
    **dict.fromkeys(("cache-dir", "kuberc", "vmodule", "log-flush-frequency", "profile", "profile-output"), ("", "")),
}
_POD_KINDS = ("pod", "pods", "po")
_KUBECTL_SWITCHES = ("insecure-skip-tls-verify", "disable-compression", "match-server-version", "warnings-as-errors")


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
    """The global flags of one invocation, and a client for the selected cluster.

    The flags may appear before or after the subcommand.
    """

    flags: dict[str, list[str]] = field(default_factory=dict)  # forwarded to kubectl
    namespace: str = ""
    chunk_size: int = 2000  # each chunk starts kubectl, and possibly a credential plugin
    agent_selector: str = "app.kubernetes.io/name=pinfold"

    @cached_property
    def kubectl(self) -> Kubectl:
        return Kubectl(self.flags, self.chunk_size)

    def fetch_fleet(self, node_name: str = "") -> Fleet:
        """Read the node status that the pinfold agents have published, and list the agent pods.

        node_name: read only this node's data; "" for all nodes.
        """
        objects = self.kubectl.list(TOPOLOGIES, field_selector=node_name and f"metadata.name={node_name}")
        published = {decode_object_name(each): decode_published_topology(each) for each in objects}
        now = time.time()
        try:
            selected = node_name and f"spec.nodeName={node_name}"
            labelled = list(self.kubectl.list(PODS, label_selector=self.agent_selector, field_selector=selected))
            witnesses = list(published.values())
            if node_name and labelled and not published:  # the other nodes show where pinfold is installed
                witnesses = [decode_published_topology(each) for each in self.kubectl.list(TOPOLOGIES)]
            pods = index_agent_pods_by_node(select_agent_pods(labelled, witnesses))
        except ForbiddenError:
            print_line(
                "Warning: not allowed to list pods in all namespaces, "
                "so a stopped agent is detected only when its heartbeat expires.",
                err=True,
            )
            pods = None
        return Fleet(published, pods, self.agent_selector, now)


def _add_global_options(function: _F) -> _F:
    def forward_flag_to_kubectl(name: str) -> Callable[[click.Context, click.Parameter, Any], None]:
        def store_flag_values(context: click.Context, _: click.Parameter, values: tuple[str, ...]) -> None:
            if values:
                context.ensure_object(Session).flags.setdefault(name, []).extend(values)

        return store_flag_values

    def store_option_in_session(context: click.Context, parameter: click.Parameter, value: object) -> None:
        if value is not None:
            setattr(context.ensure_object(Session), parameter.name or "", value)

    own: dict[str, Any] = {"expose_value": False, "callback": store_option_in_session}
    options = [
        click.option(
            "-n",
            "--namespace",
            metavar="NAME",
            help="The namespace for `pods` and `wait`.  [default: from the context]",
            **own,
        ),
        *(
            click.option(
                *filter(None, (short, f"--{name}")),
                metavar="VALUE",
                multiple=True,
                expose_value=False,
                callback=forward_flag_to_kubectl(name),
                help=text,
                hidden=not text,
            )
            for name, (short, text) in _KUBECTL_FLAGS.items()
        ),
        *(
            click.option(
                f"--{name}", multiple=True, expose_value=False, callback=forward_flag_to_kubectl(name), hidden=True
            )
            for name in _KUBECTL_SWITCHES
        ),
        click.option(
            "--chunk-size",
            type=click.IntRange(0),
            help=f"Maximum number of objects per request; 0 disables chunking.  [default: {Session.chunk_size}]",
            **own,
        ),
        click.option(
            "--agent-selector",
            metavar="LABELS",
            help=f"Label selector for the agent pods.  [default: {Session.agent_selector}]",
            **own,
        ),
    ]
    for option in reversed(options):
        function = option(function)
    return function


def _add_output_options(function: _F) -> _F:
    options = (
        click.option("-o", "--output", default="", metavar="FORMAT", help=f"Output format: {FORMATS}."),
        click.option("--no-headers", type=bool, default=False, metavar="", help="Do not print table headers."),
        click.option("--sort-by", default="", metavar="JSONPATH", help="Sort by a field of the JSON output."),
    )
    for option in reversed(options):
        function = option(function)
    return function


def _selector_option(resource_name: str) -> Callable[[_F], _F]:
    return click.option("-l", "--selector", default="", metavar="LABELS", help=f"Label selector for {resource_name}.")


@click.group(cls=CommandGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, message="kubectl-pinfold %(version)s")
@_add_global_options
@click.pass_context
def cli(context: click.Context) -> None:
    """Show pinfold's CPU and memory pinning across a cluster, based on the status that the node agents publish."""
    context.ensure_object(Session)


@cli.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@_selector_option("nodes")
@_add_output_options
@_add_global_options
@click.pass_obj
def nodes(session: Session, names: tuple[str, ...], selector: str, output: str, no_headers: bool, sort_by: str) -> None:
    """Show each node's agent health, policies, and free exclusive CPUs and memory by NUMA node.

    POLICY shows the CPU, memory and topology manager policies. FREE-CPUS 0:6,1:8 means that a pod can get 6 exclusive CPUs on
    NUMA node 0, or 8 on NUMA node 1.

    \b
    Examples:
      kubectl pinfold nodes
      kubectl pinfold nodes -l pool=dpdk -o wide
    """
    printer, names = Printer(output, no_headers, sort_by), _strip_kind_prefix(names, "node", "nodes", "no")
    only = names[0] if len(names) == 1 else ""
    is_tainted = {
        decode_object_name(each): has_startup_taint(each)
        for each in session.kubectl.list(
            NODES, label_selector=selector, field_selector=only and f"metadata.name={only}"
        )
    }
    _raise_if_not_found(names, is_tainted, "nodes")
    fleet = session.fetch_fleet(only)
    results = [
        build_node_output(with_startup_taint(node) if is_tainted[node.name] else node, fleet.now_seconds)
        for node in map(fleet.get_node, names or is_tainted)
    ]
    printer.print(results, wide_columns=NODE_COLUMNS_WIDE, single=bool(only))
    if not results and printer.is_table:
        print_line("No resources found", err=True)


@cli.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("-A", "--all-namespaces", type=bool, default=False, metavar="", help="List the pods of all namespaces.")
@_selector_option("pods")
@click.option("--field-selector", default="", metavar="FIELDS", help="Field selector, such as spec.nodeName=worker-1.")
@click.option(
    "--status",
    "states",
    multiple=True,
    metavar="STATUS",
    type=click.Choice([str(each) for each in PodState], case_sensitive=False),
    help=f"Show only pods with this status: {', '.join(PodState)}. May be repeated.",
)
@_add_output_options
@_add_global_options
@click.pass_obj
def pods(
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
    """Show the CPUs and NUMA nodes of pinned pods, and why other pods are not pinned.

    Pinned means that the agent has verified the cgroups of the pod's running containers.

    \b
    Examples:
      kubectl pinfold pods
      kubectl pinfold pods -A --status Unplaced --status NotApplied
    """
    printer, names = Printer(output, no_headers, sort_by), _strip_kind_prefix(names, *_POD_KINDS)
    if names and all_namespaces:
        raise click.UsageError("a pod cannot be retrieved by name across all namespaces")
    namespace = "" if all_namespaces else session.namespace or session.kubectl.namespace
    fields = ",".join(filter(None, [field_selector, f"metadata.name={names[0]}" if len(names) == 1 else ""]))
    node_of = cache(session.fetch_fleet().get_node)
    found = [
        decode_fleet_pod(each, node_of)
        for each in session.kubectl.list(PODS, namespace=namespace, label_selector=selector, field_selector=fields)
    ]
    _raise_if_not_found(names, (each.name for each in found), "pods", f" in namespace {namespace}")
    shown = [
        each for each in found if (not names or each.name in names) and (not states or each.pinning.state in states)
    ]
    results = [build_pod_output(each, with_namespace=all_namespaces, is_named=bool(names)) for each in shown]
    printer.print(results, wide_columns=POD_COLUMNS_WIDE, single=len(names) == len(results) == 1)
    if not results and printer.is_table:
        print_line(f"No resources found in {namespace} namespace." if namespace else "No resources found", err=True)


@cli.command()
@add_filename_option
@_selector_option("nodes")
@_add_output_options
@_add_global_options
@click.pass_obj
def fit(session: Session, files: tuple[Path, ...], selector: str, output: str, no_headers: bool, sort_by: str) -> int:
    """Show which nodes can pin a workload now, and why the others cannot.

    FILE contains Pods, or workloads such as Deployments, Jobs and RayClusters. Each pod template is
    checked independently, and nothing is created or reserved. The exit status is 1 if any replica cannot be pinned.

    \b
    Examples:
      kubectl pinfold fit -f deployment.yaml
      kubectl get deployment web -o yaml | kubectl pinfold fit -f - -o name
    """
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
    listed = [decode_node(each) for each in session.kubectl.list(NODES, label_selector=selector)]
    fleet = session.fetch_fleet()
    candidates = [(node, fleet.get_node(node.name)) for node in listed]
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


@cli.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@_selector_option("pods")
@click.option(
    "--for",
    "resource",
    type=click.Choice(["cpus", "memory"]),
    default="cpus",
    show_default=True,
    help="What the pod must have: exclusive CPUs, or pinned memory. If it has both, both must have the new size.",
)
@click.option(
    "--timeout", default="60s", metavar="DURATION", show_default=True, help="How long to wait; 0s checks once."
)
@_add_global_options
@click.pass_obj
def wait(session: Session, names: tuple[str, ...], selector: str, resource: str, timeout: str) -> None:
    """Wait until pods are pinned at the sizes in their specs, for example after a resize.

    The exit status is 0 only if the kubelet has applied those sizes, and the agents have verified the running containers in
    the kernel. The command needs permission to list the pods of the namespace, and watches them if it may.

    \b
    Examples:
      kubectl pinfold wait db
      kubectl pinfold wait -l app=web --for memory --timeout 2m
    """
    if (seconds := duration(timeout)) is None:
        raise click.BadParameter(f"{timeout!r} is not a duration; write 30s or 2m", param_hint="--timeout")
    deadline = time.monotonic() + seconds
    names = _parse_pod_names(names, selector)
    namespace = session.namespace or session.kubectl.namespace
    obstacles = PodWaiter(
        kubectl=session.kubectl,
        namespace=namespace,
        names=names,
        selector=selector,
        needs_cpus=resource == "cpus",
        deadline=deadline,
    ).wait()
    _raise_if_not_found(names, obstacles, "pods", f" in namespace {namespace}")
    if not obstacles:
        raise NotFoundError(f"no unfinished pod matches {selector} in namespace {namespace}")
    failures = []
    for name, obstacle in obstacles.items():
        if obstacle is None:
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


def normalize_arguments(arguments: Sequence[str]) -> list[str]:
    """Rewrite kubectl-style arguments for click: add "true" after bare boolean flags, and split forms such as -o=json."""
    switches = {f"--{name}" for name in (*_KUBECTL_SWITCHES, "no-headers", "all-namespaces")}
    spelled: list[str] = []
    for argument in arguments:
        if argument == "-A" or argument in switches:
            spelled += [argument, "true"]
        elif argument[:1] == "-" and argument[2:3] == "=":
            spelled += [argument[:2], argument[3:]]
        else:
            spelled.append(argument)
    return spelled


def main(args: Sequence[str] | None = None) -> None:
    """Run the `kubectl pinfold` command line."""
    gc.disable()  # responses have millions of objects and no cycles; collecting them would double the time
    run_command(cli, "kubectl pinfold", normalize_arguments(sys.argv[1:] if args is None else args))


if __name__ == "__main__":
    main()

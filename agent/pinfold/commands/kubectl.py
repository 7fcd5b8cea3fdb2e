"""The entry point of `kubectl pinfold`, with the options and the help of its commands. cluster.py does their work."""

import gc
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import click

from pinfold import __version__
from pinfold.commands.cli import run_command
from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import add_filename_option
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.tools.kubectl.output_formats import FORMATS
lazy from pinfold.commands.cluster import Session, run_fit, run_nodes, run_pods, run_wait

# The flags of `kubectl options` that are forwarded to kubectl: name -> (short name, help). Flags without help are
# hidden.
_KUBECTL_FLAGS = frozendict(
    {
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
        **dict.fromkeys(
            ("cache-dir", "kuberc", "vmodule", "log-flush-frequency", "profile", "profile-output"), ("", "")
        ),
    }
)
_KUBECTL_SWITCHES = ("insecure-skip-tls-verify", "disable-compression", "match-server-version", "warnings-as-errors")


@dataclass
class _GlobalFlags:
    """The flags that may appear before or after the subcommand."""

    flags: dict[str, list[str]] = field(default_factory=dict)  # forwarded to kubectl
    namespace: str = ""
    chunk_size: int = 2000  # each chunk starts kubectl, and possibly a credential plugin
    agent_selector: str = "app.kubernetes.io/name=pinfold"


def _add_global_options[F: Callable[..., Any]](function: F) -> F:
    def forward_flag_to_kubectl(name: str) -> Callable[[click.Context, click.Parameter, Any], None]:
        def store_flag_values(context: click.Context, _: click.Parameter, values: tuple[str, ...]) -> None:
            if values:
                context.ensure_object(_GlobalFlags).flags.setdefault(name, []).extend(values)

        return store_flag_values

    def store_option(context: click.Context, parameter: click.Parameter, value: object) -> None:
        if value is not None:
            setattr(context.ensure_object(_GlobalFlags), parameter.name or "", value)

    own: dict[str, Any] = {"expose_value": False, "callback": store_option}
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
            help=f"Maximum number of objects per request; 0 disables chunking.  [default: {_GlobalFlags.chunk_size}]",
            **own,
        ),
        click.option(
            "--agent-selector",
            metavar="LABELS",
            help=f"Label selector for the agent pods.  [default: {_GlobalFlags.agent_selector}]",
            **own,
        ),
    ]
    for option in reversed(options):
        function = option(function)
    return function


def _add_output_options[F: Callable[..., Any]](function: F) -> F:
    options = (
        click.option("-o", "--output", default="", metavar="FORMAT", help=f"Output format: {FORMATS}."),
        click.option("--no-headers", type=bool, default=False, metavar="", help="Do not print table headers."),
        click.option("--sort-by", default="", metavar="JSONPATH", help="Sort by a field of the JSON output."),
    )
    for option in reversed(options):
        function = option(function)
    return function


def _selector_option[F: Callable[..., Any]](resource_name: str) -> Callable[[F], F]:
    return click.option("-l", "--selector", default="", metavar="LABELS", help=f"Label selector for {resource_name}.")


@click.group(cls=CommandGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, message="kubectl-pinfold %(version)s")
@_add_global_options
@click.pass_context
def cli(context: click.Context) -> None:
    """Show pinfold's CPU and memory pinning across a cluster, based on the status that the node agents publish.

    The plugin changes nothing. It sends its requests through kubectl, so KUBECONFIG and credential plugins work as usual. In a
    pod, the default namespace is the pod's own.

    On a narrow terminal, a table omits its less important columns, and says so in its last line. `-o wide` and
    `-o custom-columns` are never narrowed.
    """
    context.ensure_object(_GlobalFlags)


@cli.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@_selector_option("nodes")
@_add_output_options
@_add_global_options
@click.pass_obj
def nodes(flags: _GlobalFlags, /, **options: Any) -> None:
    """Show each node's agent health, policies, and free exclusive CPUs and memory by NUMA node.

    POLICY shows the CPU, memory and topology manager policies. FREE-CPUS 0:6,1:8 means that a pod can get 6 exclusive CPUs on
    NUMA node 0, or 8 on NUMA node 1. A resource whose policy is none shows `<none>`.

    `-o wide` adds the topology scope, hugepages, the version and the age of the heartbeat. It also counts the Pinned pods, and
    the pods that request pinning but are not confirmed as pinned.

    \b
    Statuses:
      Ready     The heartbeat is recent, and the agent and its pod are ready.
      Degraded  The agent is ready but has a problem, such as a lost NRI
                connection or a pod that is NotApplied. If it cannot annotate
                pods, they are Unknown.
      NotReady  A readiness check fails.
      Stale     The agent has sent no heartbeat for 150 s, its reconcile loop
                has stalled, or its pod is not ready.
      Down      The agent's pod is gone or not running.
      Unknown   The agent publishes no status, or no NodeResourceTopology
                object.
      NoAgent   The node has neither an agent pod nor a NodeResourceTopology
                object.

    `,Paused`, `,Released` or `,Observing` follows the status if the agent pins no new pods. `,Tainted` follows while the node
    has the startup taint. The plugin computes the heartbeat's age with your machine's clock, which must be within 90 s of the
    nodes' clocks.

    \b
    Examples:
      kubectl pinfold nodes
      kubectl pinfold nodes -l pool=dpdk -o wide
    """
    run_nodes(Session(**vars(flags)), **options)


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
def pods(flags: _GlobalFlags, /, **options: Any) -> None:
    """Show the CPUs and NUMA nodes of pinned pods, and why other pods are not pinned.

    `-o wide` adds each container's CPUs. On a narrow terminal, the reason of a Shared pod appears only if you name the pod.

    \b
    Statuses:
      Pinned      The pod has exclusive CPUs or NUMA memory, which the agent has
                  verified in the kernel.
      Degraded    The allocation is smaller than the request, as after a resize
                  that did not fit, or the pod's memory is not confined.
      NotApplied  The pod's tasks do not use the CPUs or memory nodes shown.
      Unverified  The pod has an allocation, but the agent cannot check its
                  tasks.
      Unplaced    No exclusive CPUs or NUMA memory were free, so the pod waits,
                  or runs in the shared pool.
      NotPinned   The pod requests exclusive CPUs, but its node is released or
                  has no static CPU policy. In the second case, its memory can
                  still be pinned.
      Shared      The pod requests no exclusive resources, or only for an init
                  container that is not running. CPUS shows what the pod keeps
                  for it.
      Pending     The pod is not scheduled, or has no running container with an
                  allocation.
      Finished    The pod has succeeded or failed.
      Unknown     The agent is absent or stale, writes no cgroups, or has not
                  reported the pod or a container's last start. REASON shows the
                  last report.

    \b
    Examples:
      kubectl pinfold pods
      kubectl pinfold pods -A --status Unplaced --status NotApplied
    """
    run_pods(Session(**vars(flags)), **options)


@cli.command()
@add_filename_option
@_selector_option("nodes")
@_add_output_options
@_add_global_options
@click.pass_obj
def fit(flags: _GlobalFlags, /, **options: Any) -> int:
    """Show which nodes can pin a workload now, and why the others cannot.

    FILE contains Pods, or workloads such as Deployments, Jobs and RayClusters. Each pod template is
    checked independently, and nothing is created or reserved. The exit status is 1 if any replica cannot be pinned.
    Otherwise, it is 2 if no pod can be checked, or if a workload that requests resources cannot be checked.

    -f may be repeated. Each row shows whether one pod fits on that node, and `-o name` prints only the nodes that fit. The
    summary on standard error covers all replicas, or all eligible nodes for a DaemonSet. Replicas that already run are not
    subtracted. The default scheduler can still choose a node that does not fit.

    The command checks the node selector, node affinity, taints and allocatable resources, predicts the kubelet's choice of
    devices, and runs the agent's admission. It does not check ephemeral storage or quotas. To apply LimitRanges and mutating
    webhooks, pipe a Pod through `kubectl create --dry-run=server -o yaml -f -` first.

    FITS is Unknown if the published data may be outdated. BASIS is `exact`, or `estimate` with a reason. The result is an
    estimate if the agent is Degraded or publishes no status, or if the kubelet's choice of devices is uncertain. It is also an
    estimate if the pod has pod affinity, topology spread constraints, volume claims, host ports, resource claims, a runtime
    class or matchFields, which are not evaluated.

    \b
    Examples:
      kubectl pinfold fit -f deployment.yaml
      kubectl get deployment web -o yaml | kubectl pinfold fit -f - -o name
    """
    return run_fit(Session(**vars(flags)), **options)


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
def wait(flags: _GlobalFlags, /, **options: Any) -> None:
    """Wait until pods are pinned at the sizes in their specs, for example after a resize.

    The exit status is 0 only if the kubelet has applied those sizes, and the agents have verified the running containers in
    the kernel. The command needs permission to list the pods of the namespace, and watches them if it may.

    All pods must be pinned at the same time. Containers with a fraction of a CPU stay in the shared pool, and are not waited for.
    With -l, the command skips finished pods, waits until terminating ones are gone, and includes new ones.

    If the agent is stopped, the command still succeeds for a pod that was pinned, until the pod is resized, a container
    restarts, or the node is released.

    The exit status is 1 after --timeout. The command fails at once if no pod matches, if a named pod is missing, terminating or
    finished, if a pod does not request what --for names, or if the kubelet calls a resize Infeasible.

    If the API server is unreachable or overloaded, the command retries until the timeout. Only --request-timeout ends a request
    that the server never answers.

    \b
    Examples:
      kubectl pinfold wait db
      kubectl pinfold wait -l app=web --for memory --timeout 2m
    """
    run_wait(Session(**vars(flags)), **options)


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
    try:
        run_command(cli, "kubectl pinfold", normalize_arguments(sys.argv[1:] if args is None else args))
    finally:
        gc.freeze()  # skip the interpreter's full collection at exit


if __name__ == "__main__":
    main()

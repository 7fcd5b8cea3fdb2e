"""`pinfold cleanup`: the commands that the chart's cleanup pods run after pinfold is uninstalled from a cluster.

The state directory keeps the decision log, any backups, and `report_epoch`, so that a later installation's reports have a
higher epoch even if the clock is set back.

Helm 3.17 shows only the first 3,500 characters of the warnings, and later versions show that much for each node. With a
wrong `distribution`, the cleanup finishes, but cannot update the containers, and names the pods to restart.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import click

from pinfold.checkpoints import file_names
from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import add_config_options, parse_config_overrides, require_finite
from pinfold.errors import AgentError, BadInputError
from pinfold.support.output import print_line
from pinfold.support.progress import report_progress
lazy from pinfold.checkpoints.direct_access import lock_state, read_state
lazy from pinfold.commands.common.undo import explain_failure
lazy from pinfold.commands.release import format_release_changes
lazy from pinfold.config.load import load
lazy from pinfold.config.resolve.sources import node_name, resolve_apiserver_connection
lazy from pinfold.config.schema import Config, DevicePluginSection
lazy from pinfold.model.state import EMPTY_STATE
lazy from pinfold.model.text.plurals import format_count
lazy from pinfold.model.token_resource import CPU_TOKENS
lazy from pinfold.occupancy.delivery.cleanup import (
    AGENTS,
    CLEANUP,
    DEVICE_PLUGINS,
    are_pods_queued,
    delete_daemonset,
    find_creation_failure,
    find_unready_cleanup_pods,
    is_applied_by_kubectl,
    is_rolled_out,
    list_agent_daemonsets,
    list_cleanup_pods,
    list_daemonsets,
    read_node_warnings,
    remove_node_reports,
)
lazy from pinfold.parts.device_plugin.directory import PluginDirectory
lazy from pinfold.policies.pods.required_plugins import requires_pinfold
lazy from pinfold.support.file_types import exists
lazy from pinfold.support.kube.access import AccessError
lazy from pinfold.support.kube.active_pods import list_active_pods, list_containers, requests_tokens
lazy from pinfold.support.kube.client import HTTPClient
lazy from pinfold.support.kube.paged_list import Object
lazy from pinfold.support.kube.pagination import EndlessListError
lazy from pinfold.support.process.own_pod import own_pod_name
lazy from pinfold.support.servers.sockets import check_sockets_not_in_use
lazy from pinfold.tools.installation.host import Host, delete
lazy from pinfold.tools.installation.unpin import unpin_node

_AGENT_EXIT_SECONDS = 60.0  # twice a pod's default grace period
_POLL_SECONDS = 1.0
_QUEUE_SECONDS = 30.0
_LISTED_NODES = 20
_LISTED_PODS = 100
_TERMINATION_LOG = "/dev/termination-log"  # the kubelet copies it into the pod's status
_TERMINATION_CHARACTERS = 3500  # the kubelet and the API server's warnings both cut at 4096
# The files to delete, in order. The state file is last, so that a repeated run can still read the pods' CPU limits.
# The decision log and the backups stay as records. So does the reports' epoch, which a later installation must exceed.
_STATE_FILES = (
    file_names.PID,
    file_names.MODE,
    file_names.LATE_STARTS,
    file_names.MEMORY_HOLDS,
    file_names.KUBELET_VERSION,
    file_names.WORKLOAD_PARTITIONS,
    file_names.EVICTIONS,
    file_names.EVICTION_HISTORY,
    file_names.QUEUE_REJECTIONS,
    file_names.HANDED_BACK,
    file_names.RECOVERY,
    file_names.LAST_FAILURE,
    file_names.NEXT_STATE,
    file_names.PREVIOUS_STATE,
    file_names.STATE,
)


class StillInstalledError(AgentError):
    """The cleanup cannot run, because the agent's DaemonSet still exists and may restart the agent."""

    hint = "uninstall pinfold first; to keep pinfold, delete the DaemonSet pinfold-cleanup"


class CleanupTimeoutError(AgentError):
    """The cleanup did not finish on all nodes before the timeout."""

    hint = "repeat the command when the listed nodes are available, or delete those Nodes; see `pinfold docs upgrade`"
    exit_status = 1


class CleanupRejectedError(CleanupTimeoutError):
    """The cleanup did not finish, because the API server rejects its pods."""

    hint = "change the policy or quota that rejects the pods, and repeat the command"


@click.group(cls=CommandGroup)
def command() -> None:
    """Unpin the containers on all nodes of a cluster after uninstalling pinfold.

    `helm uninstall` and the manifest cleanup.yaml run these commands for you.

    \b
    Example:
      pinfold cleanup node
    """


@command.command("node")
@click.option(
    "--timeout",
    type=click.FloatRange(min=0),
    callback=require_finite,
    default=0,
    help="Seconds to wait until the agent DaemonSet is deleted.",
)
@add_config_options
def clean_node(timeout: float, config: Path | None, flags: tuple[str, ...]) -> int:
    """Unpin all containers on this node, then delete pinfold's state and the reports it published to Kubernetes.

    Unlike `pinfold release`, this does not prevent a later installation from pinning pods. Nothing is changed while the agent
    DaemonSet exists or an agent is running. The exit status is 1 if a cgroup could not be written.

    \b
    Example:
      pinfold cleanup node
    """
    values = load(config, parse_config_overrides(flags)).config
    server, directory = HTTPClient(resolve_apiserver_connection(values)), Path(values.state.directory)
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline and _is_agent_installed(server):
        time.sleep(_POLL_SECONDS)
    _require_agent_uninstalled(server)
    with lock_state(directory, _AGENT_EXIT_SECONDS):
        _require_agent_uninstalled(server)  # pinfold may have been reinstalled during the wait
        state = EMPTY_STATE
        with suppress(BadInputError):  # without a state, containers are found by their cgroup names
            state = read_state(directory)
        result = unpin_node(values, state, apply=True)
        for line in format_release_changes(result):
            print_line(line)
        if result["failed"]:
            print_line("the cleanup is incomplete, and the state is kept: correct the failures, and repeat the command")
            return 1
        with explain_failure("the containers are unpinned, but the cleanup is incomplete: repeat the command"):
            for name in _STATE_FILES:
                with suppress(FileNotFoundError):
                    (directory / name).unlink()
                    print_line(f"removed: {directory / name}")
            _remove_abandoned_socket(Path(values.control.socket))
            _remove_device_plugin_files(values)
            for report in remove_node_reports(server, node_name(values), _warn_of_kept_annotations):
                print_line(f"removed: {report}")
    for line in _describe_stranded_pods(server, node_name(values)):
        print_line(line, err=True)
    _write_termination_message(values, result.get("warnings", ()))
    print_line(f"node {node_name(values)} is released: {format_count(len(result['changes']), 'cgroup')} changed")
    return 0


def _write_termination_message(config: Config, lines: Sequence[str]) -> None:
    """In a pod, keep these lines in its status, because the log is deleted unread with the pod."""
    path = Host(Path(config.node.root)).path(_TERMINATION_LOG)
    text = "\n".join(lines)
    if len(text) > _TERMINATION_CHARACTERS:
        text = f"{text[:_TERMINATION_CHARACTERS].rpartition(' ')[0]} ... (too long to show in full)"
    if text and exists(path):
        with suppress(OSError):
            path.write_text(text)


def _remove_abandoned_socket(path: Path) -> None:
    """Remove the control socket of an agent that was killed, for which `pinfold doctor` would fail."""
    with suppress(AgentError, OSError):
        if path.is_socket():
            check_sockets_not_in_use([path])
            path.unlink()
            print_line(f"removed: {path}")


def _remove_device_plugin_files(config: Config) -> None:
    """Remove the sockets and the saved tokens. A terminating plugin process then stops waiting for a successor."""
    directory = Host(Path(config.node.root)).path((config.devicePlugin or DevicePluginSection()).directory)
    for path in PluginDirectory(directory).list_own_paths():
        delete(path)
        print_line(f"removed: {path}")


def _warn_of_kept_annotations(error: Exception) -> None:
    print_line(f"warning: a pod keeps pinfold's annotations: {error}", err=True)


def _describe_stranded_pods(server: HTTPClient, node: str = "") -> Iterator[str]:
    """Yield warnings that name the pods whose containers cannot start without an agent."""
    with_tokens, waiting = [], []
    try:
        for pod in list_active_pods(server, node):
            metadata = pod["metadata"]
            name = f"{metadata['namespace']}/{metadata['name']}"
            if requests_tokens(pod):
                with_tokens.append(name)
            annotations = metadata.get("annotations", {})
            if any(requires_pinfold(annotations, container.get("name", "")) for container in list_containers(pod)):
                waiting.append(name)
    except AccessError as error:
        yield f"warning: cannot list the pods that request {CPU_TOKENS} or require pinfold: {error}"
        return
    yield from _describe_pods(
        with_tokens,
        f"pods that request {CPU_TOKENS} cannot start or restart their containers; recreate them without that request",
        "no controller replaces them. Once pinfold is uninstalled, remove the request from the manifests that have it, and "
        "run `kubectl delete pod`; to keep the pods, install pinfold again with devicePlugin.enabled",
    )
    yield from _describe_pods(
        waiting,
        "pods that require pinfold cannot start or restart their containers where the runtime's validator is enabled",
        "disable the validator and restart the runtime, or recreate the pods once pinfold is uninstalled; "
        "removing the annotation from a running pod has no effect",
    )


def _describe_pods(names: list[str], effect: str, hint: str) -> Iterator[str]:
    if names:
        more = f", and {len(names) - _LISTED_PODS} more" if len(names) > _LISTED_PODS else ""
        yield f"warning: without an agent, {effect}: {', '.join(sorted(names)[:_LISTED_PODS])}{more}"
        yield f"hint: {hint}"


def _warn_of_remaining_work(server: HTTPClient, namespace: str, config: Config) -> None:
    """Name the pods that need the administrator, including those of the nodes' warnings, which Helm does not show."""
    lines = list(_describe_stranded_pods(server))
    try:
        for node, warnings in sorted(read_node_warnings(server, namespace).items()):
            lines += [f"warning: node {node}: {warning}" for warning in warnings]
    except AccessError as error:
        lines.append(f"warning: cannot read the warnings of the cleanup pods: {error}")
    for line in lines:
        print_line(line, err=True)
    _write_termination_message(config, lines)  # Helm 3.17 prints no log, but the chart makes it print this


def _list_agents(server: HTTPClient) -> list[Object]:
    own_pod = own_pod_name()
    return list_agent_daemonsets(server, own_pod[0] if own_pod is not None else None)


def _is_agent_installed(server: HTTPClient) -> bool:
    try:
        return bool(_list_agents(server))
    except EndlessListError:
        raise
    except AccessError:  # the new RBAC permissions may not have propagated yet
        return True


def _require_agent_uninstalled(server: HTTPClient) -> None:
    if names := [f"{each['metadata']['namespace']}/{each['metadata']['name']}" for each in _list_agents(server)]:
        raise StillInstalledError(f"pinfold is still installed: DaemonSet {', '.join(names)}")


@command.command("wait")
@click.option("-n", "--namespace", required=True, help="The namespace of the cleanup DaemonSets.")
@click.option(
    "--timeout",
    type=click.FloatRange(min=0),
    callback=require_finite,
    default=240,
    show_default=True,
    help="Timeout in seconds.",
)
@click.option(
    "--delete-agents",
    is_flag=True,
    help="Delete that namespace's agent and device plugin DaemonSets first.",
)
@add_config_options
def wait(namespace: str, timeout: float, delete_agents: bool, config: Path | None, flags: tuple[str, ...]) -> int:
    """Wait until the cleanup DaemonSets have unpinned the containers on all nodes. The exit status is 1 on timeout.

    The command repeats the nodes' warnings, which name the pods to restart.

    \b
    Example:
      pinfold cleanup wait --namespace kube-system
    """
    values = load(config, parse_config_overrides(flags)).config
    server = HTTPClient(resolve_apiserver_connection(values))
    report_progress("waiting for the nodes")
    deadline = time.monotonic() + timeout
    while True:
        try:
            found = _list_in_namespace(server, CLEANUP, namespace)
            if found and delete_agents:
                _delete_agents(server, found, namespace)
                delete_agents = False
        except AccessError as error:  # the new RBAC permissions may not have propagated yet
            if time.monotonic() >= deadline or isinstance(error, EndlessListError):
                raise
            found = []
        if found and all(map(is_rolled_out, found)):
            _warn_of_remaining_work(server, namespace, values)
            print_line(f"released nodes: {sum(each['status'].get('numberReady', 0) for each in found)}")
            return 0
        if time.monotonic() >= deadline:
            _warn_of_remaining_work(server, namespace, values)  # the agents are gone nevertheless
            _require_pods_admitted(server, found)
            why = (
                _describe_pending_nodes(server, namespace)
                if found
                else f"namespace {namespace} has no cleanup DaemonSet"
            )
            raise CleanupTimeoutError(f"timed out after {timeout:g} s: {why}")
        time.sleep(_POLL_SECONDS)


def _list_in_namespace(server: HTTPClient, selector: str, namespace: str) -> list[Object]:
    return [each for each in list_daemonsets(server, selector) if each["metadata"]["namespace"] == namespace]


def _delete_agents(server: HTTPClient, cleanups: list[Object], namespace: str) -> None:
    """Delete the agents once the cleanup pods are queued, so that those get the agents' places on a node at its pod limit."""
    if any(map(is_applied_by_kubectl, cleanups)):
        hint = "delete the objects named pinfold-cleanup, and use `helm template --no-hooks`"
        raise StillInstalledError("the uninstall hooks were applied with kubectl, so pinfold is kept", hint=hint)
    deadline = time.monotonic() + _QUEUE_SECONDS
    while time.monotonic() < deadline and not are_pods_queued(cleanups, list_cleanup_pods(server, namespace)):
        time.sleep(_POLL_SECONDS)
        cleanups = _list_in_namespace(server, CLEANUP, namespace)
    for selector in (DEVICE_PLUGINS, AGENTS):  # the cleanup of the nodes begins once the latter are gone
        for daemonset in _list_in_namespace(server, selector, namespace):
            delete_daemonset(server, daemonset)
            print_line(f"deleted: DaemonSet {namespace}/{daemonset['metadata']['name']}")


def _require_pods_admitted(server: HTTPClient, cleanups: list[Object]) -> None:
    for each in cleanups:
        with suppress(AccessError):  # an account without access to Events gets the general message
            if failure := find_creation_failure(server, each):
                raise CleanupRejectedError(f"DaemonSet {each['metadata']['name']} cannot create its pods: {failure}")


def _describe_pending_nodes(server: HTTPClient, namespace: str) -> str:
    nodes = [f"{node} ({why})" for node, why in sorted(find_unready_cleanup_pods(server, namespace).items())]
    if not nodes:
        return f"some nodes have no ready cleanup pod; see `kubectl -n {namespace} events`"
    more = f", and {len(nodes) - _LISTED_NODES} more" if len(nodes) > _LISTED_NODES else ""
    return f"the cleanup has not finished on these nodes: {', '.join(nodes[:_LISTED_NODES])}{more}"

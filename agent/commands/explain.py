"""`pinfold explain`: whether a pod fits, where it would run, and if not why. `--lint`: mistakes in pod files."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click

from agent.commands.found_agent import find_config
from agent.commands.options import config_options, namespace_option, parse_flags, socket_option
from agent.commands.output import output_option, show
from agent.commands.pods import MAX_FILE_BYTES, files_option, names_file, read_files
from agent.commands.state_files import read_state
from agent.config.load import load
from agent.config.schema import Config
from agent.daemon.node_kubelet import load_on_node
from agent.daemon.settings import feature_gates, free_hugepages_now, manager_config, node_capacity
from agent.errors import BadInputError
from agent.formats.documents import MAX_BYTES, decode_text
from agent.formats.explanation import explain_each
from agent.formats.manifests import decode_manifests
from agent.formats.pod_names import full_names
from agent.formats.safe_text import visible
from agent.formats.table import Tone, toned
from agent.model.state import Epoch, State
from agent.node.machine.capture import open_sysroot
from agent.node.machine.topology import read_topology
from agent.policy.admission.lint import LintFinding, LintSeverity, lint_pod
from agent.policy.admission.node_fit import NodeCapacity
from agent.policy.discovery import policy_machine
from agent.policy.feature_gates import FeatureGates
from agent.policy.grants import refit
from agent.policy.managers import Managers, start
from agent.policy.memorymanager.hugepages import FreeHugepages
from agent.policy.reconcile.observation import DesiredPod
from agent.policy.topologymanager.options import TopologyPolicyName, TopologyScope
from agent.serve.control_client import ControlClient


class NoPodError(BadInputError):
    """A file without a pod, probably not the one that was meant."""

    def __init__(self, file: str) -> None:
        super().__init__(f"{file}: no pod in it", hint="give a file with a Pod of v1, or a List or PodList of them")


@dataclass(frozen=True, slots=True)
class _Node:
    managers: Managers
    capacity: NodeCapacity
    state: State
    hugepages: FreeHugepages | None = None


@click.command()
@click.argument("pods", nargs=-1, metavar="[POD]...")
@namespace_option
@files_option
@click.option("--lint", is_flag=True, help="Only find mistakes in the files; needs neither an agent nor a machine.")
@click.option("--offline", is_flag=True, help="Do not ask the running agent; implied by the options below.")
@click.option("--sysroot", "root", type=click.Path(path_type=Path), help="A captured machine: directory or archive.")
@config_options
@click.option("--state", "state_path", type=click.Path(path_type=Path), help="State file [none].")
@output_option()
@socket_option
def command(
    pods: tuple[str, ...],
    namespace: str | None,
    files: tuple[Path, ...],
    lint: bool,
    offline: bool,
    root: Path | None,
    config: Path | None,
    flags: tuple[str, ...],
    state_path: Path | None,
    output: str,
    socket: Path,
) -> int:
    """Say whether pods fit, one after the other, where they would run, and if not why.

    POD is a manifest file, a directory of them, - for standard input, or the name of a pod that runs here or was refused. The
    running agent answers; with --offline, --sysroot, --config, --set or --state the command itself does, for this or a
    captured machine. Nothing is changed. Exit status 1 where a pod does not fit, with --lint where every machine would refuse it.

    \b
    Examples:
      pinfold explain web.yaml
      pinfold explain default/web
      pinfold explain --lint web.yaml
      pinfold explain --sysroot fixtures/sysfs/two-socket-smt --set cpuManagerPolicy=static \\
          --set reservedSystemCPUs=0 web.yaml
    """
    if not pods and not files:
        raise click.UsageError("name a pod or a file: pinfold explain web.yaml")
    if lint:
        return lint_files(dict(_files(pods, files)), _config(config, flags), output)
    if offline or root is not None or config is not None or flags or state_path is not None:
        answers = list(_offline(_files(pods, files), _node(root, config, flags, state_path)))
    else:
        client = ControlClient(socket)
        answers = [each for pod in pods for each in _asked(client, socket, pod, namespace)]
        answers += [each for name, data in read_files(files) for each in _judged(client, socket, name, data)]
    show(
        output, [answer["json"] for answer in answers], ("\n\n".join(_coloured(answer["text"]) for answer in answers),)
    )
    return 0 if all(answer["json"]["admitted"] for answer in answers) else 1


def _coloured(text: str) -> str:
    """An explanation with its verdict, the end of the first line, in colour."""
    first, end, rest = text.partition("\n")
    for word, tone in (("admitted", Tone.GOOD), ("refused", Tone.BAD)):
        if first.endswith(f", {word}"):
            first = first.removesuffix(word) + toned(word, tone)
    return first + end + rest


def _files(pods: Iterable[str], files: Iterable[Path]) -> Iterator[tuple[str, bytes]]:
    """All that was named, as files."""
    return read_files([*map(Path, pods), *files])


def _asked(client: ControlClient, socket: Path, pod: str, namespace: str | None) -> Iterable[Mapping[str, Any]]:
    """The agent's answers about a file where there is one, else about the pod of this name."""
    if names_file(pod):
        for name, data in read_files([Path(pod)]):
            yield from _judged(client, socket, name, data)
        return
    name = pod if namespace is None else full_names(pod, namespace)[0]
    yield from client.call("explain", {"pod": name})["pods"]


def _judged(client: ControlClient, socket: Path, name: str, data: bytes) -> Sequence[Mapping[str, Any]]:
    """The agent's answers about the pods of a file; of a large one this command's, which holds up no agent."""
    _decoded(data, name)
    if len(data) > MAX_BYTES and (values := load(find_config(None)).config).control.socket == str(socket):
        directory = Path(values.state.directory)
        click.echo(f"note: {name} is large: judged by this command, with the state in {directory}", err=True)
        return list(_offline([(name, data)], _node(None, find_config(None), (), directory)))
    answers: Sequence[Mapping[str, Any]] = client.call(
        "explain", {"file": name, "manifest": decode_text(data, MAX_FILE_BYTES)}
    )["pods"]
    if not answers:
        raise NoPodError(name)
    return answers


def _offline(files: Iterable[tuple[str, bytes]], node: _Node) -> Iterator[Mapping[str, Any]]:
    pods = (pod for name, data in files for pod in _decoded(data, name, node.managers.gates))
    for answer in explain_each(node.managers, node.capacity, node.state, pods, node.hugepages):
        yield {"text": answer.text, "json": answer.encoded}


def _decoded(data: bytes, file: str, gates: FeatureGates | None = None) -> tuple[DesiredPod, ...]:
    """The pods of a file. Other objects in it are named on standard error. Raises BadInputError."""
    found = decode_manifests(data, file, gates=gates, max_bytes=MAX_FILE_BYTES)
    if found.problems:
        raise found.problems[0]
    if not found.pods:
        raise found.passed_over[0] if found.passed_over else NoPodError(file)
    for each in found.passed_over:
        click.echo(f"note: {visible(str(each))}", err=True)
    return found.pods


def _config(path: Path | None, flags: tuple[str, ...]) -> Config:
    """The configuration that was named, else the defaults: the file may run on another machine than this."""
    return load(path, parse_flags(flags)).config if path is not None or flags else Config()


def _node(root: Path | None, config_path: Path | None, flags: tuple[str, ...], state_path: Path | None) -> _Node:
    config = load_on_node(config_path, parse_flags(flags)).config
    with open_sysroot(root if root is not None else Path(config.node.root)) as directory:
        machine = policy_machine(read_topology(directory))
        hugepages = free_hugepages_now(config, directory)
    managers = start(machine, manager_config(machine, config))
    state = State(Epoch(0, "0" * 16))
    if state_path is not None:
        state = read_state(state_path)
    fitted = replace(state, grants=refit(managers, state.grants))
    return _Node(managers, node_capacity(machine, config), fitted, hugepages)


def lint_files(files: Mapping[str, bytes], config: Config, output: str) -> int:
    """Print the mistakes in these pod files; 1 where a pod would be refused on every machine.

    config: for the gates and the scope; with its defaults both scopes are considered. output: "text" or "json".
    """
    gates = FeatureGates.of(feature_gates(config), kubelet_version=config.kubeletVersion)
    scope: TopologyScope | None = None
    if config != Config():  # without a topology policy the scope has no effect
        aligned = config.topologyManagerPolicy != TopologyPolicyName.NONE
        scope = TopologyScope(config.topologyManagerScope) if aligned else TopologyScope.CONTAINER
    pods = list(_pod_objects(files, gates, scope))
    show(output, [_encode(*pod) for pod in pods], ("\n\n".join("\n".join(_lines(*pod)) for pod in pods),))
    bad = any(finding.severity is LintSeverity.ERROR for _, _, findings in pods for finding in findings)
    return 1 if bad else 0


def _pod_objects(
    files: Mapping[str, bytes], gates: FeatureGates, scope: TopologyScope | None
) -> Iterator[tuple[str, str, tuple[LintFinding, ...]]]:
    for file, data in files.items():
        for each in _decoded(data, file, gates):
            findings = (*each.findings, *lint_pod(each.pod, gates, scope))
            yield f"{Path(file)}:{each.line}", each.pod.namespaced_name, findings


def _lines(place: str, name: str, findings: tuple[LintFinding, ...]) -> Iterator[str]:
    yield f"{place}: pod {name}: {'no mistakes found' if not findings else f'{len(findings)} found'}"
    for finding in findings:
        tone = Tone.BAD if finding.severity is LintSeverity.ERROR else Tone.WARNING
        severity, colon, text = str(finding).partition(":")
        yield f"  {toned(severity, tone)}{colon}{text}"
        yield f"    {finding.advice}"


def _encode(place: str, name: str, findings: tuple[LintFinding, ...]) -> Mapping[str, Any]:
    return {
        "place": place,
        "pod": name,
        "findings": [
            {
                "rule": finding.rule,
                "severity": str(finding.severity),
                "path": finding.path,
                "message": finding.message,
                "advice": finding.advice,
            }
            for finding in findings
        ],
    }

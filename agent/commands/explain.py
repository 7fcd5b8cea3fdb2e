"""`pinfold explain`: whether a pod fits, where it would run, and if not why. `--lint`: mistakes in pod files."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click

from agent.commands.explain_interference import with_interference
from agent.commands.found_agent import find_config
from agent.commands.options import config_options, namespace_option, parse_flags, socket_option
from agent.commands.output import output_option, show
from agent.commands.pods import MAX_FILE_BYTES, files_option, names_file, read_files
from agent.commands.state_files import read_state
from agent.config.load import load
from agent.config.schema import Config
from agent.daemon.node_kubelet import load_on_node
from agent.daemon.settings import feature_gates, free_hugepages_now, manager_config, node_capacity
from agent.errors import AgentError
from agent.formats.documents import MAX_BYTES
from agent.formats.explanation import explain_each
from agent.formats.pod_names import full_names
from agent.formats.pod_templates import NoPodError, PodTemplate, Templates, decode_templates, describe_skipped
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
from agent.policy.topologymanager.options import TopologyPolicyName, TopologyScope
from agent.serve.control_client import AgentNotRunningError, ControlClient

_GOOD = ("admitted", "resize accepted")
_WITHOUT_AGENT = "to check the file without an agent, add --offline or --lint"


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

    POD is a manifest file, a directory of them, - for standard input, or the name of a pod that runs here or was refused. A
    file may have Pods, Deployments, StatefulSets, DaemonSets, Jobs and CronJobs; other kinds are skipped. The running agent
    answers; with --offline, --sysroot, --config, --set or --state the command itself does, for this or a captured machine.
    Nothing is changed. Exit status 1 if a pod or a resize does not fit, with --lint if every machine would refuse a pod.

    \b
    Examples:
      pinfold explain web.yaml
      pinfold explain default/web
      helm template ./chart | pinfold explain -
      pinfold explain --lint web.yaml
      pinfold explain --sysroot fixtures/sysfs/two-socket-smt --set cpuManagerPolicy=static \\
          --set reservedSystemCPUs=0 web.yaml
    """
    if not pods and not files:
        raise click.UsageError("name a pod or a file: pinfold explain web.yaml")
    if lint:
        return lint_files(dict(_files(pods, files)), _config(config, flags), output)
    if offline or root is not None or config is not None or flags or state_path is not None:
        answers = _offline(dict(_files(pods, files)), _node(root, config, flags, state_path))
    else:
        subjects = [*(Path(pod) if names_file(pod) else pod for pod in pods), *files]
        answers = list(_online(socket, subjects, namespace))
    show(
        output, [answer["json"] for answer in answers], ("\n\n".join(_coloured(answer["text"]) for answer in answers),)
    )
    return 0 if all(answer["json"]["admitted"] for answer in answers) else 1


def _coloured(text: str) -> str:
    """An explanation with its verdict, the end of the first line, in colour."""
    first, end, rest = text.partition("\n")
    subject, comma, verdict = first.rpartition(", ")
    return subject + comma + toned(verdict, Tone.GOOD if verdict in _GOOD else Tone.BAD) + end + rest


def _files(pods: Iterable[str], files: Iterable[Path]) -> Iterator[tuple[str, bytes]]:
    """All that was named, as files."""
    return read_files([*map(Path, pods), *files])


def _decode(files: Mapping[str, bytes], gates: FeatureGates | None = None) -> dict[str, Templates]:
    """Read the files that have pods, and report the skipped objects in one line. Raises BadInputError."""
    found = {name: decode_templates(data, name, gates=gates, max_bytes=MAX_FILE_BYTES) for name, data in files.items()}
    skipped = [each for file in found.values() for each in file.skipped]
    if files and not any(each.templates for each in found.values()):
        raise NoPodError(", ".join(files), describe_skipped(skipped) if skipped else "")
    if skipped:
        click.echo(f"note: {describe_skipped(skipped)}", err=True)
    return {name: each for name, each in found.items() if each.templates}


def _online(socket: Path, subjects: Sequence[Path | str], namespace: str | None) -> Iterator[Mapping[str, Any]]:
    """Yield the agent's results for files and pod names, in their order."""
    client = ControlClient(socket)
    files = {each: dict(read_files([each])) for each in dict.fromkeys(subjects) if isinstance(each, Path)}
    found = _decode({name: data for each in files.values() for name, data in each.items()})
    for subject in subjects:
        if isinstance(subject, Path):
            for name in filter(found.__contains__, files[subject]):
                yield from _ask(client, socket, name, found[name])
        else:
            name = subject if namespace is None else full_names(subject, namespace)[0]
            yield from (with_interference(client, each) for each in client.call("explain", {"pod": name})["pods"])


def _ask(client: ControlClient, socket: Path, name: str, found: Templates) -> Sequence[Mapping[str, Any]]:
    """Return the agent's results for a file. A large one is checked by this command, so that it does not stall the agent."""
    data = found.text.encode()
    if len(data) > MAX_BYTES and (values := load(find_config(None)).config).control.socket == str(socket):
        directory = Path(values.state.directory)
        click.echo(f"note: {name} is large: judged by this command, with the state in {directory}", err=True)
        return _offline({name: data}, _node(None, find_config(None), (), directory))
    try:
        answers: Sequence[Mapping[str, Any]] = client.call("explain", {"file": name, "manifest": found.text})["pods"]
    except AgentNotRunningError as error:
        raise AgentNotRunningError(str(error), hint=f"{error.hint}; {_WITHOUT_AGENT}") from error
    if len(answers) != len(found.templates):
        raise AgentError(
            f"{name}: the running agent is too old to check workloads", hint=f"restart it; {_WITHOUT_AGENT}"
        )
    return answers


def _offline(files: Mapping[str, bytes], node: _Node) -> list[Mapping[str, Any]]:
    templates = [each for found in _decode(files, node.managers.gates).values() for each in found.templates]
    answers = explain_each(node.managers, node.capacity, node.state, templates, node.hugepages)
    return [{"text": each.text, "json": each.encoded} for each in answers]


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
    capacity = replace(node_capacity(machine, config), has_kubelet=True)  # the file may be meant for any node
    return _Node(managers, capacity, fitted, hugepages)


def lint_files(files: Mapping[str, bytes], config: Config, output: str) -> int:
    """Print the mistakes in these pod files; 1 where a pod would be refused on every machine.

    config: for the gates and the scope; with its defaults both scopes are considered. output: "text" or "json".
    """
    gates = FeatureGates.of(feature_gates(config), kubelet_version=config.kubeletVersion)
    scope: TopologyScope | None = None
    if config != Config():  # without a topology policy the scope has no effect
        aligned = config.topologyManagerPolicy != TopologyPolicyName.NONE
        scope = TopologyScope(config.topologyManagerScope) if aligned else TopologyScope.CONTAINER
    pods = [
        (f"{Path(file)}:{each.desired.line}", each, _findings(each, gates, scope))
        for file, found in _decode(files, gates).items()
        for each in found.templates
    ]
    show(output, [_encode(*pod) for pod in pods], ("\n\n".join("\n".join(_lines(*pod)) for pod in pods),))
    bad = any(finding.severity is LintSeverity.ERROR for _, _, findings in pods for finding in findings)
    return 1 if bad else 0


def _findings(template: PodTemplate, gates: FeatureGates, scope: TopologyScope | None) -> tuple[LintFinding, ...]:
    return (*template.desired.findings, *template.locate(lint_pod(template.desired.pod, gates, scope)))


def _lines(place: str, template: PodTemplate, findings: tuple[LintFinding, ...]) -> Iterator[str]:
    name = f"{template.manifest.kind} {template.desired.pod.namespaced_name}"
    yield f"{place}: {name}: {'no mistakes found' if not findings else f'{len(findings)} found'}"
    for finding in findings:
        tone = Tone.BAD if finding.severity is LintSeverity.ERROR else Tone.WARNING
        severity, colon, text = str(finding).partition(":")
        yield f"  {toned(severity, tone)}{colon}{text}"
        yield f"    {finding.advice}"


def _encode(place: str, template: PodTemplate, findings: tuple[LintFinding, ...]) -> Mapping[str, Any]:
    return {
        "place": place,
        "kind": template.kind,
        "pod": template.desired.pod.namespaced_name,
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

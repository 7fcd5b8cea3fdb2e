"""`pinfold explain`: shows where a pod would be placed, or why it is rejected. `--lint` checks manifests for mistakes.

Each object is checked as if the first replica of each earlier one were running. Helm hooks, workloads that are suspended or
scaled to zero, templates for other objects and the steps of a workflow take no room.

A Pod with the name of a running pod is an edit. If more than `cpu` and `memory` differ, the new pod is checked as if the old
one were deleted. On a Kubernetes node, every edit that keeps the same containers is a resize. A paused agent defers the resize.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.options import (
    add_config_options,
    add_filename_option,
    add_namespace_option,
    add_socket_option,
    parse_config_overrides,
)
from pinfold.errors import BadInputError
from pinfold.support.output import add_output_option, join_paragraphs, print_line, print_result, terminal_width
from pinfold.support.progress import report_progress
lazy from pinfold.commands.common.pod_arguments import (
    MAX_FILE_BYTES,
    is_file_argument,
    list_pin_names,
    read_manifest_files,
)
lazy from pinfold.commands.explain.interference import add_interference_findings
lazy from pinfold.commands.explain.offline_node import open_offline_node
lazy from pinfold.config.load import load
lazy from pinfold.config.resolve.managers import feature_gates, removes_pod_quotas
lazy from pinfold.config.schema import Config
lazy from pinfold.daemon.control.client import AgentNotRunningError, ControlClient, RemoteError
lazy from pinfold.explain.display.explanation import explain_each
lazy from pinfold.explain.rules.snapshot import NodeSnapshot
lazy from pinfold.explain.snapshot_encoding import decode_snapshot
lazy from pinfold.model.pod import Pod
lazy from pinfold.model.queue import QUEUE_LABEL
lazy from pinfold.model.text.plurals import format_count, replace_cores_with_cpus
lazy from pinfold.model.versions import FULL_PCPUS_ONLY
lazy from pinfold.pods.formats.manifest_findings import lint_manifest
lazy from pinfold.pods.formats.manifests import ManifestError
lazy from pinfold.pods.formats.pod_names import full_names
lazy from pinfold.pods.formats.workloads.pod_templates import (
    DecodedTemplateFile,
    NoPodError,
    PodTemplate,
    decode_templates,
    describe_skipped_objects,
)
lazy from pinfold.pods.lint.device_preferences import find_uncounted_preferences, lint_device_preferences
lazy from pinfold.pods.lint.findings import LintFinding, LintSeverity
lazy from pinfold.policies.feature_gates import FeatureGates
lazy from pinfold.policies.go_text import parse_bool
lazy from pinfold.policies.pods.cpu_preferences import valid_preferences
lazy from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope
lazy from pinfold.reconcile.preview import ResizeOutcome
lazy from pinfold.reconcile.queue_gate import is_queued
lazy from pinfold.support.display.table import Tone, toned

_OFFLINE_HINT = "to check the file without an agent, add --offline or --lint"


@click.command()
@click.argument("pods", nargs=-1, metavar="[POD]...")
@add_namespace_option
@add_filename_option
@click.option(
    "--lint", is_flag=True, help="Only check the manifests for mistakes. This does not require an agent or a node."
)
@click.option(
    "--offline",
    is_flag=True,
    help="Do not contact the agent. Implied by --sysroot, --sample, --config, --set and --state.",
)
@click.option(
    "--sysroot",
    "root",
    type=click.Path(path_type=Path),
    help="Read the machine from a sysfs capture (directory or archive). A support bundle of `pinfold gather` also provides the "
    "configuration, unless --config is set.",
)
@click.option(
    "--sample",
    is_flag=True,
    help="Use a sample machine with 32 CPUs in two NUMA nodes, as `pinfold run --sample` does.",
)
@add_config_options
@click.option(
    "--state",
    "state_path",
    type=click.Path(path_type=Path),
    help="State file with the existing allocations.  [default: an empty node]",
)
@add_output_option("wide")
@add_socket_option
def command(
    pods: tuple[str, ...],
    namespace: str | None,
    files: tuple[Path, ...],
    lint: bool,
    offline: bool,
    root: Path | None,
    sample: bool,
    config: Path | None,
    flags: tuple[str, ...],
    state_path: Path | None,
    output: str,
    socket: Path,
) -> int:
    """Show whether pods would be admitted, where they would be placed, or why they are rejected.

    POD is a manifest file, a directory of manifests, - for standard input, or the name of a pod, pinned service or pinned
    container on this node. Every pod template in a manifest is checked, also in a custom resource such as a RayCluster; objects
    without pods are skipped. The pods are evaluated in order, against the running agent's allocations. With --offline, no agent
    is needed. For a workload, the result says how many of its replicas fit.
    Nothing is changed. On a terminal, the output has only the lacking resources and the pods that hold them.
    -o wide shows everything.

    For a pod on this node, the first line has its state: admitted, rejected, waiting, unplaced, degraded, or that of its resize.

    The exit status is 1 if a pod, a workload's first replica or a resize in a file does not fit, or if a named pod is rejected.
    It is 0 for a named pod that is waiting, unplaced or degraded, or whose resize waits; -o json has the `state`.
    With --lint, it is 1 if a pod would be rejected on every node.
    The status is 2 if the input has no pod that can be checked, or has a workload that requests resources but cannot be
    checked. Status 1 takes precedence.

    \b
    Examples:
      pinfold explain web.yaml
      pinfold explain default/web
      helm template ./chart | pinfold explain -
      pinfold explain --lint web.yaml
      pinfold explain --sample web.yaml
      pinfold explain --sysroot node.tar.gz web.yaml
    """
    if not pods and not files:
        raise click.UsageError("specify a pod or a manifest file, for example: `pinfold explain web.yaml`")
    if lint:
        return lint_files(dict(_read_manifest_arguments(pods, files)), _load_config_for_lint(config, flags), output)
    if sample and root is not None:
        raise click.UsageError("--sample and --sysroot cannot be used together")
    reader = _ManifestReader()
    if offline or sample or root is not None or config is not None or flags or state_path is not None:
        manifests = dict(_read_manifest_arguments(pods, files))

        with open_offline_node(root, config, parse_config_overrides(flags), state_path, sample=sample) as node:
            results = _explain_offline(reader, manifests, node)
    else:
        subjects = [*(Path(pod) if is_file_argument(pod) else pod for pod in pods), *files]
        results = list(_explain_via_agent(reader, socket, subjects, namespace))
    form = "text" if terminal_width(output) is None else "brief"
    paragraphs = (_format_explanation(result, form) for result in results)
    print_result(output, [result["json"] for result in results], join_paragraphs(paragraphs))
    return reader.finish(is_rejected=not all(result["json"]["admitted"] for result in results))


def _format_explanation(result: Mapping[str, Any], form: str) -> list[str]:
    """Return the lines of an explanation, and color the verdict, such as "admitted", at the end of the first line."""
    first, *rest = replace_cores_with_cpus(result[form]).split("\n")
    subject, qos, verdict = first.rpartition(f"  {result['json']['qos']}, ")
    return [subject + qos + toned(verdict, _choose_tone(result["json"])), *rest]


def _choose_tone(explanation: Mapping[str, Any]) -> Tone:
    if explanation["state"]:
        return Tone.WARNING
    if fit := explanation.get("capacity", {}).get("fit"):
        return Tone.GOOD if fit == explanation["replicas"] else Tone.WARNING
    if resize := explanation["resize"]:
        return Tone.GOOD if resize == ResizeOutcome.ACCEPTED else Tone.BAD
    return Tone.GOOD if explanation["admitted"] else Tone.BAD


def _read_manifest_arguments(pods: Iterable[str], files: Iterable[Path]) -> Iterator[tuple[str, bytes]]:
    """Read all POD arguments and -f options as manifest files."""
    return read_manifest_files([*map(Path, pods), *files])


class _ManifestReader:
    """Decodes manifests, and remembers the workloads that cannot be checked."""

    def __init__(self) -> None:
        self._unchecked: list[ManifestError] = []
        self._is_incomplete = False

    def decode(
        self, files: Mapping[str, bytes], gates: FeatureGates | None, queue_label: str
    ) -> dict[str, DecodedTemplateFile]:
        """Decode the manifests, print a note about skipped objects, and return the files that contain pods.

        Raises BadInputError if a file is invalid or none contains a pod.
        """
        found = {
            name: decode_templates(data, name, gates=gates, max_bytes=MAX_FILE_BYTES, queue_label=queue_label)
            for name, data in files.items()
        }
        skipped = describe_skipped_objects([*file.skipped for file in found.values()])
        self._unchecked += [*file.errors for file in found.values()]
        self._is_incomplete |= any(file.has_unchecked_requests for file in found.values())
        if files and not any(file.templates for file in found.values()):
            if not self._unchecked:
                raise NoPodError(", ".join(files), skipped)
            self._is_incomplete = True
        if skipped:
            print_line(f"note: {skipped}", err=True)
        return {name: each for name, each in found.items() if each.templates}

    def finish(self, *, is_rejected: bool) -> int:
        """Print the workloads that were not checked, after the results of the others. Return the exit status."""
        for error in self._unchecked:
            print_line(f"not checked: {error} ({error.hint})", err=True)
        if is_rejected:
            return 1
        return BadInputError.exit_status if self._is_incomplete else 0


def _explain_via_agent(
    reader: _ManifestReader, socket: Path, files_and_pod_names: Sequence[Path | str], namespace: str | None
) -> Iterator[Mapping[str, Any]]:
    """Yield the agent's explanation for each manifest file and pod name, in argument order."""
    client = ControlClient(socket)
    files = {
        each: dict(read_manifest_files([each])) for each in dict.fromkeys(files_and_pod_names) if isinstance(each, Path)
    }
    found = reader.decode({name: data for each in files.values() for name, data in each.items()}, None, QUEUE_LABEL)
    results = _explain_manifest_files(client, found) if found else {}
    for subject in files_and_pod_names:
        if isinstance(subject, Path):
            for name in files[subject]:
                yield from results.get(name, ())
        else:
            yield from (add_interference_findings(client, each) for each in _explain_pod(client, subject, namespace))


def _explain_pod(client: ControlClient, name: str, namespace: str | None) -> Sequence[Mapping[str, Any]]:
    """Return the agent's explanation of the pod, the pinned service or the pinned container with this name."""
    errors = []
    for each in chain([name if namespace is None else full_names(name, namespace)[0]], list_pin_names(name, namespace)):
        try:
            return list(client.call("explain", {"pod": each})["pods"])
        except RemoteError as error:
            if error.kind != "UnknownPodError":
                raise
            errors.append(error)
    raise errors[0]


def _explain_manifest_files(
    client: ControlClient, files: Mapping[str, DecodedTemplateFile]
) -> Mapping[str, Sequence[Mapping[str, Any]]]:
    """Explain the pods of all files in one sequence, and return the results by file.

    That can take minutes, so this process does it if the agent's snapshot is enough.
    """
    try:
        answer = client.call("snapshot", {})
    except AgentNotRunningError as error:
        raise AgentNotRunningError(str(error), hint=f"{error.hint}; {_OFFLINE_HINT}") from error
    node = decode_snapshot(answer["snapshot"])
    templates: dict[str, Sequence[PodTemplate]] = {}
    for name, file in files.items():
        data, gates = file.text.encode(), node.managers.gates
        decoded = decode_templates(data, name, gates=gates, max_bytes=MAX_FILE_BYTES, queue_label=node.queue_label)
        templates[name] = decoded.templates
    in_order = list(chain.from_iterable(templates.values()))
    if _needs_agent(node, [each.desired.pod for each in in_order], has_queues=answer["hasQueues"]):
        texts = [(name, file.text) for name, file in files.items()]
        results = iter(client.call("explain", {"files": texts})["pods"])
    else:
        results = iter(_explain_templates(node, in_order))
    return {name: list(islice(results, len(found))) for name, found in templates.items()}


def _needs_agent(node: NodeSnapshot, pods: Sequence[Pod], *, has_queues: bool) -> bool:
    """Return whether only the agent can decide, because of a device or a queue. Room may be kept for a queue's waiting pod."""
    if any(valid_preferences(pod).device for pod in pods):
        return True
    names = {pod.namespaced_name for pod in pods}
    edited = [record.pod for record in node.state.pods.values() if record.pod.namespaced_name in names]
    waiting = [rejection.pod for rejection in node.rejected]
    return has_queues and any(is_queued(pod, node.queue_label) for pod in (*pods, *edited, *waiting))


def _explain_offline(
    reader: _ManifestReader, files: Mapping[str, bytes], node: NodeSnapshot
) -> list[Mapping[str, Any]]:
    decoded = reader.decode(files, node.managers.gates, node.queue_label)
    return _explain_templates(node, (*found.templates for found in decoded.values()))


def _explain_templates(node: NodeSnapshot, templates: Iterable[PodTemplate]) -> list[Mapping[str, Any]]:
    report_progress("placing the pods")
    return [each.encode_all_forms() for each in explain_each(node, templates)]


def _load_config_for_lint(path: Path | None, flags: tuple[str, ...]) -> Config:
    """Return the configuration given by --config and --set, or the defaults if neither is used.

    This node's configuration is ignored, because the manifest may be meant for another node.
    """
    return load(path, parse_config_overrides(flags)).config if path is not None or flags else Config()


def lint_files(files: Mapping[str, bytes], config: Config, output: str) -> int:
    """Lint manifest files and print the findings. Return the exit status.

    config: provides the feature gates and the topology scope. With the default configuration, both scopes are checked.
    output: the output format.
    """
    gates = FeatureGates.of(feature_gates(config), kubelet_version=config.kubeletVersion)
    scope: TopologyScope | None = None

    if config != Config():  # without a topology policy the scope has no effect
        aligned = config.topologyManagerPolicy != TopologyPolicyName.NONE
        scope = TopologyScope(config.topologyManagerScope) if aligned else TopologyScope.CONTAINER
    reader = _ManifestReader()
    pods = [
        (f"{Path(file)}:{each.desired.line}", each, _collect_lint_findings(each, gates, scope, config))
        for file, found in reader.decode(files, gates, config.reports.queueLabel).items()
        for each in found.templates
    ]
    print_result(
        output,
        [_encode_lint_result(*pod) for pod in pods],
        join_paragraphs(_format_lint_result(*pod) for pod in pods),
    )
    bad = any(finding.severity is LintSeverity.ERROR for _, _, findings in pods for finding in findings)
    return reader.finish(is_rejected=bad)


def _collect_lint_findings(
    template: PodTemplate, gates: FeatureGates, scope: TopologyScope | None, config: Config
) -> tuple[LintFinding, ...]:
    desired, prefix_paths = template.desired, template.prefix_finding_paths

    findings = lint_manifest(
        desired,
        gates,
        scope,
        removes_pod_quota=removes_pod_quotas(config),
        pins_memory=config.memoryManagerPolicy == "Static",
        prefix_paths=prefix_paths,
    )
    about_devices = prefix_paths(_lint_device_preferences(desired.pod, gates, config))
    advice = "to check the complete pod, pass one that the controller has created"
    notes = [LintFinding("controller", LintSeverity.NOTE, template.path, text, advice) for text in template.assumptions]
    return (*findings, *about_devices, *notes)


def _lint_device_preferences(pod: Pod, gates: FeatureGates, config: Config) -> tuple[LintFinding, ...]:
    if "topologyManagerPolicy" in config.model_fields_set and config.topologyManagerPolicy == TopologyPolicyName.NONE:
        return ()
    has_full_pcpus_only = False
    with suppress(ValueError):  # `pinfold config check` reports an invalid value
        has_full_pcpus_only = parse_bool(config.cpuManagerPolicyOptions.get(FULL_PCPUS_ONLY, "false"))
    uncounted = find_uncounted_preferences(valid_preferences(pod), has_full_pcpus_only=has_full_pcpus_only)
    return tuple(lint_device_preferences(pod, gates, uncounted))


def _format_lint_result(location: str, template: PodTemplate, findings: tuple[LintFinding, ...]) -> Iterator[str]:
    name = f"{template.manifest.kind} {template.desired.pod.namespaced_name} {template.part}".rstrip()
    problems = sum(finding.severity is not LintSeverity.NOTE for finding in findings)
    yield f"{location}: {name}: {format_count(problems, 'problem') if problems else 'no problems'} found"
    for finding in findings:
        tone = Tone.BAD if finding.severity is LintSeverity.ERROR else Tone.WARNING
        severity, colon, text = str(finding).partition(":")
        yield "  " + toned(severity, tone) + colon + text
        yield f"    {finding.advice}"


def _encode_lint_result(location: str, template: PodTemplate, findings: tuple[LintFinding, ...]) -> Mapping[str, Any]:
    return {
        "place": location,
        "kind": template.kind,
        "path": template.path,
        "replicas": template.replicas,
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

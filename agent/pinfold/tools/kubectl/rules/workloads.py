"""Decodes the workloads in a manifest file into pod templates with their scheduling constraints."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from pinfold.errors import BadInputError
from pinfold.model.pod import Pod, Toleration
from pinfold.parts.queues.formats.queue_pods import QueuePods
from pinfold.pods.formats.manifests import apply_defaults
from pinfold.pods.formats.pods import decode_pod
from pinfold.pods.formats.workloads.pod_templates import (
    DecodedTemplateFile,
    PodTemplate,
    decode_templates,
    describe_skipped_objects,
    find_unevaluated_constraints,
)
from pinfold.pods.lint.findings import LintSeverity
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.pods.cpu_preferences import InvalidPreferenceError, requested_preferences
from pinfold.policies.pods.known_keys import UNPLACED
from pinfold.policies.pods.validation import require_valid
from pinfold.support.parsing.documents import MAX_BYTES
from pinfold.support.parsing.fields import Field

# The tolerations that the DaemonSet controller adds (pkg/controller/daemon/util, AddOrUpdateDaemonPodTolerations).
_DAEMON_TOLERATIONS = tuple(
    Toleration(f"node.kubernetes.io/{name}", "Exists", effect="NoSchedule")
    for name in ("disk-pressure", "memory-pressure", "pid-pressure", "unschedulable")
)


class WorkloadError(BadInputError):
    """A manifest is invalid or unsupported for `kubectl pinfold fit`."""

    hint = "fix the manifest"


@dataclass(frozen=True, slots=True)
class Workload:
    """A pod template with its replica count and scheduling constraints."""

    name: str  # such as "deployment/web"
    template: Pod  # without defaults, which depend on a node's feature gates
    replicas: int | None  # None for a DaemonSet: one on every eligible node
    unevaluated: tuple[str, ...] = ()  # constraints that are not evaluated, which make the result an estimate

    def build_pod(self, gates: FeatureGates) -> Pod:
        """Return a pod built from the template, with the defaults that the API server applies under these feature gates."""
        return apply_defaults(self.template, gates=gates)


def decode_workloads(
    data: bytes,
    file_name: str,
    max_bytes: int = MAX_BYTES,
    *,
    on_note: Callable[[str], None] = lambda line: None,
    on_unchecked: Callable[[DecodedTemplateFile], None] | None = None,
) -> tuple[Workload, ...]:
    """Decode the pod templates in a YAML or JSON file, skipping objects without pods.

    file_name: used in error messages.
    on_note: receives a line about the skipped objects, and one for each warning or assumption about a template.
    on_unchecked: receives the file if the pods of a workload are unknown. Without it, the first such error is raised.

    Raises BadInputError if the file is invalid.
    """
    found = decode_templates(data, file_name, max_bytes=max_bytes)
    if found.errors:
        if on_unchecked is None:
            raise found.errors[0]
        on_unchecked(found)
    if skipped := describe_skipped_objects(found.skipped):
        on_note(f"note: {skipped}")
    for template in found.templates:
        for finding in template.desired.findings:
            if finding.severity is not LintSeverity.NOTE:
                on_note(f"warning: {template.name}: {finding.path}: {finding.message} ({finding.advice})")
        for caveat in template.list_caveats():
            on_note(f"note: {template.name}: {caveat}")
    return tuple(_build_workload(each, file_name) for each in found.templates)


def _build_workload(template: PodTemplate, file_name: str) -> Workload:
    name, spec = template.name, Field(template.manifest.value).get("spec")
    pod = template.desired.pod
    choice = {UNPLACED: pod.annotations[UNPLACED]} if UNPLACED in pod.annotations else {}
    metadata = {"name": pod.name, "annotations": {**pod.placement_annotations, **choice}}
    document = {"metadata": metadata, "spec": spec.value}
    try:
        require_valid(pod, pod_level_resources=True)
        requested_preferences(template.desired.pod)
        placed, unevaluated = QueuePods().read(document), [*find_unevaluated_constraints(spec)]
    except (BadInputError, InvalidPreferenceError) as error:
        raise WorkloadError(f"{file_name}:{template.desired.line}: {name}: {error}", hint=error.hint or None) from error
    tolerations = (*placed.tolerations, *(_DAEMON_TOLERATIONS if template.replicas is None else ()))
    pod = replace(decode_pod(document), node_affinity=placed.node_affinity, tolerations=tolerations)
    if template.desired.pod.uid:  # an existing pod: check where a copy of it would fit
        pod = replace(pod, node_name="")
    if template.has_claim_templates and "volumes" not in unevaluated:
        unevaluated.append("volumes")
    # For a workload that is scaled to zero, check whether its first pod would fit.
    return Workload(name, pod, None if template.replicas is None else max(template.replicas, 1), tuple(unevaluated))

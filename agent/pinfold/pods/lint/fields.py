"""Finds unknown fields in a pod manifest, such as `resource`, or `limits` outside `resources`.

`kubectl apply` rejects such fields. If they were silently ignored, the pod would run without the intended settings.
"""

import difflib
from collections.abc import Iterator, Mapping
from typing import Any

from pinfold.model.text.safe_text import visible
from pinfold.model.versions import NEWEST_MINOR
from pinfold.pods.lint.findings import LintFinding, LintSeverity


def _split_field_names(text: str) -> frozenset[str]:
    return frozenset(text.split())


# the fields of core/v1 Pod, as of Kubernetes 1.37
_POD = _split_field_names("apiVersion kind metadata spec status")
_METADATA = _split_field_names(
    "name generateName namespace selfLink uid resourceVersion generation creationTimestamp deletionTimestamp "
    "deletionGracePeriodSeconds labels annotations ownerReferences finalizers managedFields"
)
POD_SPEC_FIELDS = _split_field_names(
    "volumes initContainers containers ephemeralContainers restartPolicy terminationGracePeriodSeconds dnsPolicy "
    "activeDeadlineSeconds nodeSelector serviceAccountName serviceAccount automountServiceAccountToken nodeName "
    "hostNetwork hostPID hostIPC shareProcessNamespace securityContext imagePullSecrets hostname subdomain affinity "
    "schedulerName tolerations hostAliases priorityClassName priority dnsConfig readinessGates runtimeClassName "
    "enableServiceLinks preemptionPolicy overhead topologySpreadConstraints setHostnameAsFQDN os hostUsers "
    "schedulingGates resourceClaims resources hostnameOverride workloadRef schedulingGroup evictionResponders"
)
_CONTAINER = _split_field_names(
    "name image command args workingDir ports envFrom env resources resizePolicy restartPolicy restartPolicyRules "
    "volumeMounts volumeDevices livenessProbe readinessProbe startupProbe lifecycle terminationMessagePath "
    "terminationMessagePolicy imagePullPolicy securityContext stdin stdinOnce tty targetContainerName"
)
_RESOURCES_FIELDS = ("requests", "limits", "claims")
_CONTAINER_LISTS = ("initContainers", "containers", "ephemeralContainers")
_SIMILARITY_CUTOFF = 0.75
_TYPO_CHARACTERS = 3


def unknown_fields(manifest: Mapping[str, Any]) -> tuple[LintFinding, ...]:
    """Return a finding for each unknown field in the pod, its metadata, its spec and its containers.

    A misspelt or misplaced field is an error. Other unknown fields are warnings, because they may belong to a newer
    Kubernetes version.
    """
    spec = manifest.get("spec")
    found = [
        *_find_unknown_fields(manifest, "", _POD),
        *_find_unknown_fields(manifest.get("metadata"), "metadata", _METADATA),
        *_find_unknown_fields(spec, "spec", POD_SPEC_FIELDS),
    ]
    for listed in _CONTAINER_LISTS:
        containers = spec.get(listed) if isinstance(spec, Mapping) else None
        for index, container in enumerate(containers if isinstance(containers, list) else ()):
            found += _find_unknown_fields(container, f"spec.{listed}[{index}]", _CONTAINER)
            found += _find_unknown_resource_fields(container, f"spec.{listed}[{index}]")
            found += _check_restart_policy(container, f"spec.{listed}[{index}]")
    return (
        *found,
        *_find_unknown_resource_fields(spec, "spec"),
        *_check_restart_policy(spec, "spec"),
        *_check_pod_level_resources(spec),
        *_check_resource_claims(spec),
    )


def is_invalid_resources_key(key: str) -> bool:
    """Return whether an unknown `resources` key looks misspelt or misplaced, rather than added by a newer Kubernetes."""
    is_resource = key in ("cpu", "memory", "ephemeral-storage") or "/" in key or key.startswith("hugepages-")
    return is_resource or bool(_suggest_fix(key, frozenset(_RESOURCES_FIELDS)))


def _find_unknown_resource_fields(container_or_pod_spec: object, path: str) -> Iterator[LintFinding]:
    resources = container_or_pod_spec.get("resources") if isinstance(container_or_pod_spec, Mapping) else None
    return _find_unknown_fields(resources, f"{path}.resources", frozenset(_RESOURCES_FIELDS))


def _check_restart_policy(container_or_pod_spec: object, path: str) -> Iterator[LintFinding]:
    """Yield a warning for an unknown policy. A misspelt `Always` turns a sidecar into an ordinary init container."""
    policy = container_or_pod_spec.get("restartPolicy") if isinstance(container_or_pod_spec, Mapping) else None
    if policy and policy not in ("Always", "OnFailure", "Never"):
        message = f"unknown policy {visible(str(policy)[:80])}, which Kubernetes rejects"
        advice = "use Always, OnFailure or Never"
        yield LintFinding("restart-policy", LintSeverity.WARNING, f"{path}.restartPolicy", message, advice)


def _check_resource_claims(spec: object) -> Iterator[LintFinding]:
    if isinstance(spec, Mapping) and spec.get("resourceClaims"):
        message = "the scheduler's choice of claimed devices (DRA) cannot be foreseen, so the result is for a pod without them"
        advice = "the pod gets CPUs beside its devices if it fits there; request CPUs with resources.limits.cpu, not with a claim"
        yield LintFinding("resource-claims", LintSeverity.NOTE, "spec.resourceClaims", message, advice)


def _check_pod_level_resources(spec: object) -> Iterator[LintFinding]:
    """Yield a note if a pod has pod-level `resources` but its only container has none: likely an indentation error."""
    containers = spec.get("containers") if isinstance(spec, Mapping) else None
    if not isinstance(spec, Mapping) or not spec.get("resources") or not isinstance(containers, list):
        return
    if len(containers) == 1 and isinstance(containers[0], Mapping) and not containers[0].get("resources"):
        message = (
            "resources are set only at pod level, so the container runs on the CPUs of its pod, and has none of its own"
        )
        advice = "to set the container's resources, indent the field under the container"
        yield LintFinding("resources-of-the-pod", LintSeverity.NOTE, "spec.resources", message, advice)


def _find_unknown_fields(parent: object, path: str, known_fields: frozenset[str]) -> Iterator[LintFinding]:
    for key in parent if isinstance(parent, Mapping) else ():
        if key in known_fields:
            continue
        place = visible(f"{path}.{str(key)[:80]}" if path else str(key)[:80])
        if advice := _suggest_fix(str(key), known_fields):
            message = "unknown field; Kubernetes rejects it and pinfold ignores it"
            yield LintFinding("unknown-field", LintSeverity.ERROR, place, message, advice)
        else:
            message = f"Kubernetes 1.{NEWEST_MINOR} has no such field; pinfold ignores it"
            advice = "remove the field, unless it belongs to a newer Kubernetes version"
            yield LintFinding("newer-field", LintSeverity.WARNING, place, message, advice)


def _suggest_fix(unknown_key: str, known_fields: frozenset[str]) -> str:
    """Return a suggested fix for an unknown key, or "" if there is no likely one."""
    if unknown_key in _RESOURCES_FIELDS and "resources" in known_fields:
        return f"indent {unknown_key} under resources"
    places = (("a container", _CONTAINER), ("spec", POD_SPEC_FIELDS), ("metadata", _METADATA))
    place = next((name for name, fields in places if unknown_key in fields), "")
    lower = {each.lower(): each for each in known_fields}
    near = difflib.get_close_matches(unknown_key.lower(), lower, n=1, cutoff=_SIMILARITY_CUTOFF)
    if not place and near and _is_typo(unknown_key.lower(), near[0]):
        return f"did you mean {lower[near[0]]}?"
    return f"{unknown_key} is a field of {place}: check the indentation" if place else ""


def _is_typo(key: str, known_field: str) -> bool:
    """Return whether `key` differs from `known_field` in only a few characters.

    A similarity ratio is not enough, because different long field names can be very similar.
    """
    same = sum(block.size for block in difflib.SequenceMatcher(None, key, known_field).get_matching_blocks())
    return max(len(key), len(known_field)) - same <= _TYPO_CHARACTERS

"""Finds keys of a pod manifest that Kubernetes does not have: `resource`, or `limits` beside `resources`.

`kubectl apply` refuses them. A reader that passes them over runs the pod without what they were meant to say.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping
from typing import Any

from agent.formats.safe_text import visible
from agent.model.versions import NEWEST_MINOR
from agent.policy.admission.lint import LintFinding, LintSeverity


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


# the fields of core/v1 Pod, as of Kubernetes 1.37
_POD = _words("apiVersion kind metadata spec status")
_METADATA = _words(
    "name generateName namespace selfLink uid resourceVersion generation creationTimestamp deletionTimestamp "
    "deletionGracePeriodSeconds labels annotations ownerReferences finalizers managedFields"
)
_SPEC = _words(
    "volumes initContainers containers ephemeralContainers restartPolicy terminationGracePeriodSeconds dnsPolicy "
    "activeDeadlineSeconds nodeSelector serviceAccountName serviceAccount automountServiceAccountToken nodeName "
    "hostNetwork hostPID hostIPC shareProcessNamespace securityContext imagePullSecrets hostname subdomain affinity "
    "schedulerName tolerations hostAliases priorityClassName priority dnsConfig readinessGates runtimeClassName "
    "enableServiceLinks preemptionPolicy overhead topologySpreadConstraints setHostnameAsFQDN os hostUsers "
    "schedulingGates resourceClaims resources hostnameOverride workloadRef schedulingGroup"
)
_CONTAINER = _words(
    "name image command args workingDir ports envFrom env resources resizePolicy restartPolicy restartPolicyRules "
    "volumeMounts volumeDevices livenessProbe readinessProbe startupProbe lifecycle terminationMessagePath "
    "terminationMessagePolicy imagePullPolicy securityContext stdin stdinOnce tty targetContainerName"
)
_OF_RESOURCES = ("requests", "limits", "claims")
_LISTS = ("initContainers", "containers", "ephemeralContainers")
_ALIKE = 0.75
_TYPO_CHARACTERS = 3


def unknown_fields(manifest: Mapping[str, Any]) -> tuple[LintFinding, ...]:
    """Every key of the pod, its metadata, spec and containers that is misspelt or probably at a wrong place.

    Any other unknown key may be a field of a later Kubernetes, and is only a warning.
    """
    spec = manifest.get("spec")
    found = [*_of(manifest, "", _POD), *_of(manifest.get("metadata"), "metadata", _METADATA), *_of(spec, "spec", _SPEC)]
    for listed in _LISTS:
        containers = spec.get(listed) if isinstance(spec, Mapping) else None
        for index, container in enumerate(containers if isinstance(containers, list) else ()):
            found += _of(container, f"spec.{listed}[{index}]", _CONTAINER)
            found += _of_resources(container, f"spec.{listed}[{index}]")
    return (*found, *_of_resources(spec, "spec"), *_of_the_whole_pod(spec), *_claims(spec))


def is_mistake_in_resources(key: str) -> bool:
    """Return whether an unknown key of `resources` is a typo or misplaced, rather than a field of a later Kubernetes."""
    is_resource = key in ("cpu", "memory", "ephemeral-storage") or "/" in key or key.startswith("hugepages-")
    return is_resource or bool(_advice(key, frozenset(_OF_RESOURCES)))


def _of_resources(holder: object, path: str) -> Iterator[LintFinding]:
    resources = holder.get("resources") if isinstance(holder, Mapping) else None
    return _of(resources, f"{path}.resources", frozenset(_OF_RESOURCES))


def _claims(spec: object) -> Iterator[LintFinding]:
    if isinstance(spec, Mapping) and spec.get("resourceClaims"):
        message = (
            "resource claims (DRA) are not counted, so neither their devices nor their CPUs are part of this answer"
        )
        advice = "request CPUs with resources.limits.cpu; pinfold cannot run beside dra-driver-cpu"
        yield LintFinding("resource-claims", LintSeverity.NOTE, "spec.resourceClaims", message, advice)


def _of_the_whole_pod(spec: object) -> Iterator[LintFinding]:
    """`resources` of a pod whose only container has none: probably indented one level too few."""
    containers = spec.get("containers") if isinstance(spec, Mapping) else None
    if not isinstance(spec, Mapping) or not spec.get("resources") or not isinstance(containers, list):
        return
    if len(containers) == 1 and isinstance(containers[0], Mapping) and not containers[0].get("resources"):
        message = "these are the pod's own; its container has none, and gets no CPUs for itself"
        advice = "indent resources below the container if they are meant for it"
        yield LintFinding("resources-of-the-pod", LintSeverity.NOTE, "spec.resources", message, advice)


def _of(holder: object, path: str, known: frozenset[str]) -> Iterator[LintFinding]:
    for key in holder if isinstance(holder, Mapping) else ():
        if key in known:
            continue
        place = visible(f"{path}.{str(key)[:80]}" if path else str(key)[:80])
        if advice := _advice(str(key), known):
            message = "there is no such field; Kubernetes refuses it, here it has no effect"
            yield LintFinding("unknown-field", LintSeverity.ERROR, place, message, advice)
        else:
            message = f"Kubernetes 1.{NEWEST_MINOR} has no such field, and it has no effect here"
            advice = "remove it, unless it is a field of a later version"
            yield LintFinding("newer-field", LintSeverity.WARNING, place, message, advice)


def _advice(key: str, known: frozenset[str]) -> str:
    """What was probably meant; "" where that cannot be told."""
    if key in _OF_RESOURCES and "resources" in known:
        return f"indent {key} below resources"
    places = (("a container", _CONTAINER), ("spec", _SPEC), ("metadata", _METADATA))
    place = next((name for name, fields in places if key in fields), "")
    lower = {each.lower(): each for each in known}
    near = difflib.get_close_matches(key.lower(), lower, n=1, cutoff=_ALIKE)
    if not place and near and _is_typo(key.lower(), near[0]):
        return f"did you mean {lower[near[0]]}?"
    return f"{key} is a field of {place}: check the indentation" if place else ""


def _is_typo(key: str, field: str) -> bool:
    """Long names of different fields can be very similar, so count the characters that differ."""
    same = sum(block.size for block in difflib.SequenceMatcher(None, key, field).get_matching_blocks())
    return max(len(key), len(field)) - same <= _TYPO_CHARACTERS

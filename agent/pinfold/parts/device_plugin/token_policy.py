"""Reads the chart's admission policy for CPU tokens, and the namespaces' labels that enable it, for `pinfold doctor`."""

from http import HTTPStatus

from pinfold.parts.queues.formats.queue_objects import parse_rfc3339_time
from pinfold.policies.pods.known_keys import find_meant_key
from pinfold.reconcile.tokens.token_requests import NAMESPACE_LABEL, POLICY_NAME, AdmissionPolicy, NamespaceLabel
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.objects import WRONG_SERVER_HINT, decode_json
from pinfold.support.kube.paged_list import MAX_LIST, list_items
from pinfold.support.parsing.fields import Field, FieldError

_API_PATHS = ("/apis/admissionregistration.k8s.io/v1", "/apis/admissionregistration.k8s.io/v1beta1")
_POLICIES = "mutatingadmissionpolicies"
_BINDINGS = "mutatingadmissionpolicybindings"
_NAMESPACES = "/api/v1/namespaces"


def read_admission_policy(server: HTTPClient) -> AdmissionPolicy:
    """Return whether the policy and its binding exist. Raises AccessError."""
    try:
        if not (api := _find_api(server)):
            return AdmissionPolicy(is_served=False)
        policy = _get_object(server, f"{api}/{_POLICIES}/{POLICY_NAME}")
        binding = _get_object(server, f"{api}/{_BINDINGS}/{POLICY_NAME}")
        return _decode_policy(policy, binding)
    except FieldError as error:
        raise AccessError(f"the admission policy's API: {error}", hint=WRONG_SERVER_HINT) from error


def _find_api(server: HTTPClient) -> str:
    """Return the path of the API version that has the policies; "" if none has. Every account may read these lists."""
    for path in _API_PATHS:
        listing = _get_object(server, path)
        if listing is not None and any(kind["name"].text() == _POLICIES for kind in listing["resources"].elements()):
            return path
    return ""


def _get_object(server: HTTPClient, path: str) -> Field | None:
    try:
        return Field(decode_json(server.get(path, limit=MAX_LIST), path))
    except StatusError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        return None


def _decode_policy(policy: Field | None, binding: Field | None) -> AdmissionPolicy:
    missing = []
    if policy is None:
        missing.append("MutatingAdmissionPolicy")
    if binding is None or binding["spec"]["policyName"].text() != POLICY_NAME:
        missing.append("MutatingAdmissionPolicyBinding")
    if missing or policy is None or binding is None:
        return AdmissionPolicy(missing_kinds=tuple(missing))
    times = [parse_rfc3339_time(found["metadata"].get("creationTimestamp").text()) for found in (policy, binding)]
    match = binding["spec"].get("matchResources")
    has_label_selector = match.get("namespaceSelector").value == {"matchLabels": {NAMESPACE_LABEL: "true"}}
    has_other_rules = any(match.get(key).value for key in ("objectSelector", "resourceRules", "excludeResourceRules"))
    return AdmissionPolicy(
        created_seconds=max(filter(None, times), default=None),
        selects_by_label=has_label_selector and not has_other_rules,
    )


def read_namespace_labels(server: HTTPClient) -> dict[str, NamespaceLabel]:
    """Return NAMESPACE_LABEL, or else a misspelling of it, for each namespace that has one. Raises AccessError."""
    labels = {}
    try:
        for namespace in list_items(server, _NAMESPACES, {}):
            metadata = Field(namespace)["metadata"]
            if (label := _find_label(metadata)) is not None:
                labels[metadata["name"].text()] = label
    except FieldError as error:
        raise AccessError(f"{_NAMESPACES}: {error}", hint=WRONG_SERVER_HINT) from error
    return labels


def _find_label(metadata: Field) -> NamespaceLabel | None:
    labels = metadata.get("labels")
    if NAMESPACE_LABEL in labels:
        return NamespaceLabel(NAMESPACE_LABEL, labels.get(NAMESPACE_LABEL).text(), _find_label_time(metadata))
    for key, value in labels.entries():
        if (meant := find_meant_key(key)) is not None and meant.key == NAMESPACE_LABEL:
            return NamespaceLabel(key, value.text())
    return None


def _find_label_time(metadata: Field) -> float | None:
    """Return when a manager of the label last changed the namespace. Kubernetes keeps no time for the label itself."""
    times = []
    for entry in metadata.get("managedFields").elements():
        managed_labels = entry.get("fieldsV1").get("f:metadata").get("f:labels")
        seconds = parse_rfc3339_time(entry.get("time").text())
        if f"f:{NAMESPACE_LABEL}" in managed_labels and seconds is not None:
            times.append(seconds)
    return min(times, default=None)

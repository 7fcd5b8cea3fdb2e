"""The part of `pinfold doctor` that checks whether pods with devices request CPU tokens.

A pod gets the request from the chart's admission policy if its namespace has a label, or its author writes the request.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus

from pinfold.config.resolve.sources import resolve_apiserver_connection
from pinfold.config.schema import Config
from pinfold.errors import AgentError
from pinfold.explain.rules.snapshot import NodeSnapshot
from pinfold.model.pod import Pod
from pinfold.model.text.plurals import format_count, join_names
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.device_plugin.token_policy import read_admission_policy, read_namespace_labels
from pinfold.parts.queues.formats.queue_objects import parse_rfc3339_time
from pinfold.reconcile.tokens.token_requests import (
    NAMESPACE_LABEL,
    POLICY_NAME,
    AdmissionPolicy,
    NamespaceLabel,
    TokenRequest,
    classify_token_requests,
    find_needless_tokens,
    predates_policy,
)
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.process.own_pod import hint_for_deployment, own_pod_name
from pinfold.tools.doctor.node_requirements import CheckResult, Severity

_REQUEST_SECONDS = 5.0
_LABEL = f"{NAMESPACE_LABEL}=true"
_BY_HAND = f"write the request for {CPU_TOKENS} in the pods; see `pinfold docs device-plugin`"
_IGNORED = "devicePlugin.ignoredResources"
_SETUP = "the admission policy and the namespaces' labels"


@dataclass(frozen=True, slots=True)
class TokenSetup:
    """What decides whether pods request tokens. Each part is an error if it cannot be read."""

    pods: Sequence[tuple[Pod, TokenRequest]] | AgentError
    policy: AdmissionPolicy | AgentError
    labels: Mapping[str, NamespaceLabel] | AgentError  # by namespace
    lacks_access: bool = False  # the agent is not meant to read the policy and the labels here

    def select_pods(self, *requests: TokenRequest) -> list[Pod]:
        pods = () if isinstance(self.pods, AgentError) else self.pods
        return [pod for pod, request in pods if request in requests]

    @property
    def is_written_by_hand(self) -> bool:
        """Whether the node has pods with devices, and none of them relies on the admission policy."""
        relies_on_policy = self.select_pods(TokenRequest.ADDED, TokenRequest.MISSING)
        return bool(self.select_pods(TokenRequest.WRITTEN)) and not relies_on_policy


def read_token_setup(config: Config, node: NodeSnapshot | AgentError, local_resources: Collection[str]) -> TokenSetup:
    """Classify the node's pods, and ask the API server for the policy and the labels."""
    pods: Sequence[tuple[Pod, TokenRequest]] | AgentError
    if isinstance(node, AgentError):
        pods = node
    else:
        requests = classify_token_requests(node.managers, node.state, local_resources)
        pods = list(requests)
    is_in_pod = own_pod_name() is not None
    if config.sources.apiserver is None and not is_in_pod:
        unset = AgentError("sources.apiserver is not set")
        return TokenSetup(pods, unset, unset, lacks_access=True)
    policy, labels = _read_cluster(config)
    # A kubelet's credentials allow neither request, and the chart grants them only with the plugin.
    may_be_forbidden = not is_in_pod or config.devicePlugin is None
    lacks_access = may_be_forbidden and _is_forbidden(labels) and (_is_forbidden(policy) or _is_read(policy))
    return TokenSetup(pods, policy, labels, lacks_access)


def check_needless_tokens(node: NodeSnapshot | AgentError) -> Iterator[CheckResult]:
    """Name the extended resources for which pods have got tokens, although no device plugin provides them."""
    if isinstance(node, AgentError):
        return  # other checks report that
    for resource, pods in sorted(find_needless_tokens(node.state, node.devices).items()):
        yield _warn(
            f"no device plugin provides {resource}, so {CPU_TOKENS} aligns nothing for its pods ({_name_pods(pods)}), "
            "and a reboot can fail them",
            f"add {resource} to the chart's {_IGNORED}, or remove a request that you wrote; then recreate the pods",
        )


def _read_cluster(config: Config) -> tuple[AdmissionPolicy | AgentError, Mapping[str, NamespaceLabel] | AgentError]:
    policy: AdmissionPolicy | AgentError
    try:
        connection = resolve_apiserver_connection(config)
        server = HTTPClient(replace(connection, timeout_seconds=min(connection.timeout_seconds, _REQUEST_SECONDS)))
    except AgentError as error:
        return error, error
    try:
        policy = read_admission_policy(server)
    except StatusError as error:
        policy = error
    except AgentError as error:  # the next request would fail or hang as well
        return error, error
    try:
        return policy, read_namespace_labels(server)
    except AgentError as error:
        return policy, error


def _is_read(part: object) -> bool:
    return not isinstance(part, AgentError)


def _is_forbidden(part: object) -> bool:
    return isinstance(part, StatusError) and part.status == HTTPStatus.FORBIDDEN


def check_token_setup(setup: TokenSetup, *, has_plugin: bool) -> Iterator[CheckResult]:
    """Yield a warning for each reason why pods with devices do not request tokens, and for each part that is unknown."""
    if not setup.is_written_by_hand:
        yield from _check_access(setup, has_plugin=has_plugin)
        if isinstance(setup.policy, AdmissionPolicy):
            yield from _check_policy(setup.policy)
        if not isinstance(setup.labels, AgentError) and not _has_other_selector(setup):
            yield from _check_labels(setup, setup.labels)
    if not has_plugin:
        return  # no pod can request tokens yet
    if isinstance(setup.pods, AgentError):
        yield _warn(f"not checked: whether the pods request {CPU_TOKENS}: {setup.pods}", setup.pods.hint)
    yield from _check_pods(setup)


def describe_token_source(setup: TokenSetup) -> str:
    """Say how the pods get their request, given that `check_token_setup` has yielded nothing."""
    count = len(setup.select_pods(TokenRequest.ADDED, TokenRequest.WRITTEN))
    pods = f"every pinned pod with devices ({count})"
    if setup.is_written_by_hand:
        return f"{pods} has its own request for {CPU_TOKENS}"
    if isinstance(setup.labels, AgentError) or _has_other_selector(setup):
        return f"{pods} requests {CPU_TOKENS}; this is judged by the pods alone"
    names = sorted(name for name, label in setup.labels.items() if label.is_correct)
    return f"the admission policy adds {CPU_TOKENS} in {format_count(len(names), 'namespace')} ({join_names(names)})"


def _has_other_selector(setup: TokenSetup) -> bool:
    return isinstance(setup.policy, AdmissionPolicy) and not setup.policy.selects_by_label


def _check_access(setup: TokenSetup, *, has_plugin: bool) -> Iterator[CheckResult]:
    """Warn about what cannot be read. Where that is expected, the node's pods are the evidence, if it has any."""
    has_evidence = has_plugin and bool(setup.select_pods(TokenRequest.ADDED, TokenRequest.MISSING))
    again = "run this command again while a pinned pod with a device is on this node"
    if setup.lacks_access:
        why = "the agent may not read them" if _is_forbidden(setup.labels) else str(setup.labels)
        if not has_plugin:
            yield _warn(f"not checked: {_SETUP}: {why}", "run this command again once the device plugin is enabled")
        elif not has_evidence:
            yield _warn(f"not checked: {_SETUP}: {why}", again)
        return
    if _has_other_selector(setup) and not has_evidence:
        yield _warn(f"not checked: which pods the changed binding {POLICY_NAME} selects", again)
    parts = {"the admission policy": setup.policy, "the namespaces' labels": setup.labels}
    for subject, part in ({_SETUP: setup.policy} if setup.policy is setup.labels else parts).items():
        if isinstance(part, AgentError):
            if isinstance(part, AccessError):
                part.replace_default_hint("check that the API server is running and reachable")
            yield _warn(f"not checked: {subject}: {part}", part.hint)


def _check_policy(policy: AdmissionPolicy) -> Iterator[CheckResult]:
    effect = f"so nothing adds {CPU_TOKENS} to pods"
    install = hint_for_deployment(
        on_host="apply templates/cpu-tokens-policy.yaml of the chart",
        in_pod="run helm upgrade with --reset-then-reuse-values --set devicePlugin.enabled=true",
    )
    if not policy.is_served:
        yield _warn(
            f"the admission policy is missing: the API server does not serve MutatingAdmissionPolicy (v1 or v1beta1), {effect}",
            f"enable that API and {install}, or {_BY_HAND}",
        )
    elif policy.missing_kinds:
        yield _warn(
            f"the admission policy is missing: there is no {' and no '.join(policy.missing_kinds)} {POLICY_NAME}, {effect}",
            f"{install} (helm template also needs --api-versions), or {_BY_HAND}",
        )


def _check_labels(setup: TokenSetup, labels: Mapping[str, NamespaceLabel]) -> Iterator[CheckResult]:
    used = {pod.namespace for pod in setup.select_pods(TokenRequest.ADDED, TokenRequest.MISSING)}
    has_no_label = not any(label.is_correct for label in labels.values())
    unlabeled = sorted(name for name in used if name not in labels or not labels[name].is_correct)
    mistakes = []
    for name, label in sorted(labels.items()):
        is_opted_out = (label.key, label.value) == (NAMESPACE_LABEL, "false")
        if not label.is_correct and (name in used or has_no_label or not is_opted_out):
            mistakes.append(f"{name} has {label.key}={label.value}")
    if mistakes:
        hint = f"kubectl label --overwrite namespace NAMESPACE {_LABEL}"
        yield _warn(f"a namespace's label has no effect unless it is {_LABEL}: {join_names(mistakes)}", hint)
    if has_no_label or unlabeled:
        text = f"no namespace has the label {_LABEL}"
        if not has_no_label:
            text = f"the label {_LABEL} is missing on {_name_namespaces(unlabeled)}"
        command = f"kubectl label --overwrite namespace {' '.join(unlabeled) or 'NAMESPACE'} {_LABEL}"
        yield _warn(text, f"{command}, if its pods with devices run only on pinfold's nodes; otherwise {_BY_HAND}")


def _check_pods(setup: TokenSetup) -> Iterator[CheckResult]:
    groups: dict[tuple[str, str], list[Pod]] = defaultdict(list)
    for pod in setup.select_pods(TokenRequest.MISSING):
        groups[_explain_missing_request(setup, pod)].append(pod)
    if static := setup.select_pods(TokenRequest.STATIC):
        groups["no admission policy changes a static pod", _BY_HAND] = static
    for (cause, hint), pods in groups.items():
        yield _warn(f"{_describe_pods(pods)} no {CPU_TOKENS} ({_name_pods(pods)}): {cause}", hint)
    if short := setup.select_pods(TokenRequest.TOO_SMALL):
        yield _warn(
            f"{_describe_pods(short)} too few {CPU_TOKENS} ({_name_pods(short)})",
            "request one for each exclusive CPU, in the container that has the device; see `pinfold docs device-plugin`",
        )


def _explain_missing_request(setup: TokenSetup, pod: Pod) -> tuple[str, str]:
    """Return why the policy has added no request to this pod, and what to do."""
    policy, labels = setup.policy, setup.labels
    afterwards = "correct that, then recreate the pods"
    if isinstance(policy, AdmissionPolicy) and not policy.is_installed:
        return "the admission policy is missing", afterwards
    label = None if isinstance(labels, AgentError) else labels.get(pod.namespace)
    if _is_read(labels) and not _has_other_selector(setup) and (label is None or not label.is_correct):
        return "the namespace lacks the label", afterwards
    if isinstance(policy, AgentError) or label is None or not policy.selects_by_label:
        hint = f"check that the policy {POLICY_NAME} is bound, and that the namespace has the label {_LABEL}"
        return "the cause is unknown", f"{hint}, then recreate the pods; or {_BY_HAND}"
    inspect = (
        "check that the API server runs the admission plugin MutatingAdmissionPolicy and that the device is not in "
        f"{_IGNORED}, or {_BY_HAND}"
    )
    created = parse_rfc3339_time(pod.creation_timestamp)
    if created is not None and predates_policy(created, policy, label):
        return "created before the label or the admission policy", "recreate the pods"
    if None in (created, policy.created_seconds, label.set_seconds):
        return (
            "possibly created before the label or the admission policy",
            f"recreate the pods; if that fails, {inspect}",
        )
    return "the admission policy had no effect, although the namespace had the label", inspect


def _describe_pods(pods: Sequence[Pod]) -> str:
    namespaces = _name_namespaces({pod.namespace for pod in pods})
    return f"in {namespaces}, {format_count(len(pods), 'pinned pod with devices requests', 'pinned pods with devices request')}"


def _name_pods(pods: Iterable[Pod]) -> str:
    return join_names(sorted(pod.namespaced_name for pod in pods))


def _name_namespaces(names: Collection[str]) -> str:
    return f"namespace{'s' if len(names) > 1 else ''} {', '.join(sorted(names))}"


def _warn(text: str, hint: str) -> CheckResult:
    return CheckResult("devices", Severity.WARNING, text, hint)

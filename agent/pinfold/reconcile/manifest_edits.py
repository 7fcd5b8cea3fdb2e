"""Validates manifest edits that would replace a running pod, so that a mistake in an edit never terminates the pod.

Sizes, labels and most annotations change in place. An annotation that selects CPUs or GPUs recreates the pod, unless it is a
pin. Any other field recreates it too. A recreated pod waits until the old processes have exited, and restoring the manifest
with the pod's sizes cancels the termination. A rejected edit is retried when it may succeed.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from operator import methodcaller

from pinfold.model.problems import Problem, ProblemKind
from pinfold.model.state import PodPhase, PodRecord
from pinfold.model.text.verdicts import format_cause
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.admission.rejection_hints import with_referral
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.handlers import ask
from pinfold.reconcile.steps.reconciliation import Handlers
from pinfold.reconcile.wanted_pods import goes_on
lazy from pinfold.pods.formats.manifest_findings import describe_misspelled_fields

_MAX_PIDS = 20  # in one message


def keep_running(
    node: AdmissionNode, wanted: Iterable[DesiredPod], handlers: Handlers = ()
) -> tuple[list[DesiredPod], tuple[Problem, ...]]:
    """Return the desired pods, keeping the running version of any pod whose edited manifest would be rejected.

    The second result has one message per rejected edit. Rejected edits are checked again whenever the state changes.
    Raises HandlerError.
    """
    if not wanted:
        return [], ()
    running = {record.pod.namespaced_name: record for record in node.state.pods.values()}
    kept: list[DesiredPod] = []
    rejected: list[Problem] = []
    for desired in wanted:
        name = desired.pod.namespaced_name
        record = running.get(name)
        desired = ask(handlers, methodcaller("amend", desired, record)) or desired
        if (
            record is None
            or admitted_by_kubelet(desired.source)
            or record.source != desired.source
            or record.phase is PodPhase.TERMINATING
            or goes_on(record, desired)
        ):
            kept.append(desired)
            continue
        if mistakes := describe_misspelled_fields(desired):
            kept.append(_revert_to_running_pod(desired, record))
            rejected.append(describe_rejected_edit(name, mistakes))
            continue
        pod = replace(desired.pod, uid=record.pod.uid)
        result = admit_pod(node.without([pod.uid]), pod)
        if not result.admitted:
            result = with_referral(result, "FILE")
        rejection = ask(handlers, methodcaller("check_replacement", node.state, pod)) if result.admitted else result
        if rejection is None:
            kept.append(desired)
            continue
        kept.append(_revert_to_running_pod(desired, record))
        rejected.append(describe_rejected_edit(name, rejection.message, rejection.hint))
    return kept, tuple(rejected)


def _revert_to_running_pod(edited_pod: DesiredPod, record: PodRecord) -> DesiredPod:
    return replace(edited_pod, pod=record.resize.desired or record.pod, fingerprint=record.fingerprint)


def describe_rejected_edit(pod_name: str, reason: str, hint: str = "") -> Problem:
    """Return the problem of a running pod that does not follow its manifest."""
    message = f"pod {pod_name} keeps running unchanged because its edited manifest was rejected: {format_cause(reason)}"
    return Problem(message, ProblemKind.MANIFESTS, [pod_name], remedy=hint or "correct or restore the manifest")


def describe_termination(pod_name: str, pids: Sequence[int], *, is_recreated: bool) -> Problem:
    """Return the problem of a manifest pod that stays terminating, because nothing stops its processes."""
    cause = "its edited manifest recreates it" if is_recreated else "its manifest was removed"
    command = f"kill {' '.join(map(str, pids[:_MAX_PIDS]))}"
    more = f" ({len(pids) - _MAX_PIDS} more are not listed)" if pids[_MAX_PIDS:] else ""
    message = f"pod {pod_name} waits for its processes to exit, because {cause}"
    remedy = f"stop them with `{command}`{more}, or restore the manifest to keep the pod"
    return Problem(message, ProblemKind.MANIFESTS, [pod_name], remedy=remedy)

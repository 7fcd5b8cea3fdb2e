"""Words the problems of a node for the labels and annotations of its Kubernetes pods that have no effect.

These problems raise no alert, and do not make the node `Degraded`. The agent reports three mistakes for each pod, and cannot
see the metadata of the pod's workload.
"""

from collections.abc import Mapping, Sequence
from itertools import chain

from pinfold.model.problems import Problem, ProblemKind
from pinfold.model.text.plurals import format_count
from pinfold.model.text.safe_text import visible
from pinfold.pods.lint.findings import LintFinding

MAX_PROBLEMS = 20


def describe_ignored_keys(findings_by_pod: Mapping[str, Sequence[LintFinding]]) -> list[Problem]:
    """Return one problem for each mistake, so that the replicas of a workload share one. Pods are given as "namespace/name"."""
    pods_by_finding: dict[LintFinding, list[str]] = {}
    for pod, findings in sorted(findings_by_pod.items()):
        for finding in findings:
            pods_by_finding.setdefault(finding, []).append(pod)
    problems = []
    for finding, pods in list(pods_by_finding.items())[:MAX_PROBLEMS]:
        others = f" and {format_count(len(pods) - 1, 'other pod')}" if len(pods) > 1 else ""
        text = f"pod {pods[0]}{others}: {finding.path}: {finding.message} ({finding.advice})"
        problems.append(Problem(visible(text), ProblemKind.POD_METADATA, pods, remedy=visible(finding.advice)))
    if (omitted := len(pods_by_finding) - MAX_PROBLEMS) > 0:
        text = f"{format_count(omitted, 'more key')} of pods without an effect"
        rest = chain(*list(pods_by_finding.values())[MAX_PROBLEMS:])
        problems.append(
            Problem(text, ProblemKind.POD_METADATA, rest, remedy="check them with `pinfold explain --lint`")
        )
    return problems

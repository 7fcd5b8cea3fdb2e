"""The one list of a manifest's findings. `pinfold explain --lint` prints all, and the agent reports some as problems."""

from collections.abc import Callable, Iterable

from pinfold.pods.desired import DesiredPod
from pinfold.pods.lint.findings import LintFinding, LintSeverity
from pinfold.pods.lint.metadata import is_problem
from pinfold.pods.lint.resources import EXCEEDS_POD_LIMIT, NEEDS_POD_SCOPE, lint_pod
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.topologymanager.options import TopologyScope

# The pod runs on shared CPUs, which may be deliberate. `pinfold status` gives the reason with the pod.
_SHARES_CPUS = frozenset(
    {
        "empty-pod-level",
        "fractional-budget",
        "fractional-cpu",
        "hugepages-alone",
        "managers-gate-off",
        "memory-not-equal",
        "not-guaranteed",
        "pod-level-gate-off",
        "unequal-but-guaranteed",
        NEEDS_POD_SCOPE,
    }
)
# If the finding has an effect on this node, the agent reports that effect: a rejection, a mark or a problem of the queues.
_REPORTED_BY_EFFECT = frozenset(
    {"cpu-preferences", "empty-shared-pool", "init-container-tokens", "invalid", "preemptibility", EXCEEDS_POD_LIMIT}
)


def lint_manifest(
    desired: DesiredPod,
    gates: FeatureGates,
    scope: TopologyScope | None = None,
    *,
    removes_pod_quota: bool = True,
    pins_memory: bool = False,
    prefix_paths: Callable[[Iterable[LintFinding]], Iterable[LintFinding]] = tuple,
) -> tuple[LintFinding, ...]:
    """Return the findings about the manifest's fields, and then those of `lint_pod`.

    prefix_paths: makes the paths of the latter relative to the workload that contains the pod.
    """
    about_pod = lint_pod(desired.pod, gates, scope, removes_pod_quota=removes_pod_quota, pins_memory=pins_memory)
    return (*desired.findings, *prefix_paths(about_pod))


def is_manifest_problem(finding: LintFinding) -> bool:
    """Return whether the agent reports this finding of a manifest pod as a problem."""
    return is_problem(finding) and finding.rule not in _SHARES_CPUS and finding.rule not in _REPORTED_BY_EFFECT


def describe_misspelled_fields(edited_pod: DesiredPod) -> str:
    """Describe the misspelled fields that prevent a manifest from replacing a running pod; "" if there are none."""
    return "; ".join(
        f"{each.path}: {each.advice}" for each in edited_pod.findings if each.severity is LintSeverity.ERROR
    )

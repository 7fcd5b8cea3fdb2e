"""Recognizes the queues and pod groups of schedulers other than KAI-Scheduler."""

from collections.abc import Mapping

from pinfold.support.parsing.fields import Field

_SCHEDULER_BY_API_GROUP = frozendict(
    {  # by API group
        "scheduling.volcano.sh": "Volcano",
        "batch.volcano.sh": "Volcano",
        "kueue.x-k8s.io": "Kueue",
        "yunikorn.apache.org": "YuniKorn",
        "scheduling.x-k8s.io": "the scheduler plugins",
        "scheduling.sigs.k8s.io": "Koordinator",
        "quota.koordinator.sh": "Koordinator",
        "scheduling.k8s.io": "kube-scheduler",
    }
)
_KINDS = {  # kinds that define quotas or gangs
    "Application",
    "ClusterQueue",
    "Cohort",
    "ElasticQuota",
    "ElasticQuotaProfile",
    "Job",
    "LocalQueue",
    "PodGroup",
    "Queue",
    "ResourceFlavor",
    "Workload",
    "WorkloadPriorityClass",
}


def scheduler_of(document: Mapping[str, object]) -> str:
    """Return the non-KAI scheduler, such as Volcano, that a queue, pod group or job belongs to, or "" if there is none."""
    group = str(document.get("apiVersion", "")).partition("/")[0]
    kind = document.get("kind")
    if kind in _KINDS and group in _SCHEDULER_BY_API_GROUP:
        return _SCHEDULER_BY_API_GROUP[group]
    if kind == "ConfigMap" and isinstance(document.get("data"), dict) and "queues.yaml" in Field(document).get("data"):
        return "YuniKorn"  # YuniKorn stores its queues in a ConfigMap
    return ""

"""What a pod says about its queue and its priority. `pinfold.parts.queues.values` has the queues themselves."""

from dataclasses import dataclass
from enum import StrEnum

SCHEDULER_NAME = "kai-scheduler"


PROFILE_NAMES = ("0.18", "0.19", "main")  # the versions of KAI-Scheduler whose rules are known


QUEUE_LABEL = "kai.scheduler/queue"  # a pod label; upstream's default, the key is configurable
POD_GROUP_ANNOTATION = "pod-group-name"  # a pod annotation


class Preemptibility(StrEnum):
    """The value of `PodGroup.spec.preemptibility`. With UNSET, the priority determines preemptibility."""

    PREEMPTIBLE = "preemptible"
    NON_PREEMPTIBLE = "non-preemptible"
    SEMI_PREEMPTIBLE = "semi-preemptible"  # the first `minMember` pods are not preemptible, the others are
    UNSET = ""


@dataclass(frozen=True, slots=True)
class PriorityClass:
    """The fields of a scheduling.k8s.io/v1 PriorityClass that determine preemptibility."""

    name: str
    value: int
    global_default: bool = False

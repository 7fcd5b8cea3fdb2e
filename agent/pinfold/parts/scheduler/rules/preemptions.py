"""Remembers the preemptions that the extender has allowed, so that a pod does not preempt again while its room is on the way.

kube-scheduler waits only for victims that it still sees terminating. A victim can leave the API server long before it leaves
its node's report, and the extender's watch can be behind the scheduler's.
Source: kube-scheduler plugins/defaultpreemption, PodEligibleToPreemptOthers.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf

type Victims = Mapping[str, Collection[str]]  # pod UIDs by node
MEMORY_SECONDS = 30.0  # how long a deletion may take to reach the watch and the node's report
RETRY_SECONDS = 5.0  # after a preemption was postponed


@dataclass(slots=True)
class _Attempt[P]:
    pod: P
    expires: float
    victims: Victims = frozendict()  # the scheduler has chosen one of these nodes
    retry_at: float = inf


class Preemptions[P]:
    """The recent preemptions of pending pods, by UID. All times are Unix times."""

    def __init__(self) -> None:
        self._attempts: dict[str, _Attempt[P]] = {}

    def victims_of(self, uid: str) -> Victims:
        """Return the victims that a pod was last allowed to preempt."""
        return self._attempts[uid].victims if uid in self._attempts else {}

    def allow(self, uid: str, pod: P, victims: Victims, now: float) -> None:
        """Remember that the scheduler preempts on one of these nodes, or that its victims there are still terminating."""
        self._attempts[uid] = _Attempt(pod, now + MEMORY_SECONDS, victims)

    def postpone(self, uid: str, pod: P, now: float) -> None:
        """Have the pod retried soon. No event makes the scheduler retry when only the extender's view changes."""
        self._attempts.setdefault(uid, _Attempt(pod, now + RETRY_SECONDS)).retry_at = now + RETRY_SECONDS

    def forget(self, uid: str) -> None:
        """Forget a pod that is no longer pending."""
        self._attempts.pop(uid, None)

    def pop_due(self, now: float) -> dict[str, P]:
        """Return the pods to retry: those that were postponed, and those whose preemption has not led to a binding."""
        due = {uid: each for uid, each in self._attempts.items() if min(each.expires, each.retry_at) < now}
        for uid, each in due.items():
            each.retry_at = inf
            if each.expires < now:
                del self._attempts[uid]
        return {uid: each.pod for uid, each in due.items()}

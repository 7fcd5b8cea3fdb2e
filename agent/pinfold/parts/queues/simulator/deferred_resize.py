"""Preemption for deferred resizes, in which a running pod cannot be upsized until other pods leave its node.

The pod's desired size is already subtracted from the node's free capacity, so a shortage appears as a negative free
amount. The ordinary search then places a stand-in that requests nothing, and fits only when that shortage is gone. So the
increase is not counted against limits and quotas again. KAI-Scheduler does this only with `--deferred-resize-preemption`.
Source: KAI-Scheduler pkg/scheduler/actions/common/deferredresize.
"""

from collections.abc import Iterator

from pinfold.parts.queues.rules.reclaim import Reclaimer, can_reclaim
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.node_fit import NodeNeeds
from pinfold.parts.queues.simulator.reclaim_search import victim_order
from pinfold.parts.queues.simulator.room import JobPod, Room
from pinfold.parts.queues.simulator.scenario import Session
from pinfold.parts.queues.simulator.turns import Work
from pinfold.parts.queues.simulator.victims import Finding, VictimSearch
from pinfold.parts.queues.values import ZERO


def growing(work: Work, room: Room) -> Iterator[JobPod]:
    """Yield a job's pods whose resize is deferred for lack of node capacity, sorted by name."""
    for pod in sorted(work.held):
        if pod.deferred and pod.node is not None and room.is_overcommitted(pod.node):
            yield pod


def search_for_resize(pod: JobPod, job: Job, session: Session, search: VictimSearch, *, reclaims: bool) -> Finding:
    """Search the jobs on a pod's node for victims: in other queues if `reclaims` is set, and otherwise in its own."""
    node = pod.node or ""
    stand_in = JobPod(pod.name, ZERO, needs=NodeNeeds(extras=(), grows_on=node))
    work = Work(Job(job.name, job.queue, job.preemptible, pods=(stand_in,), priority=job.priority, created=job.created))
    neighbors = (other for other in session.works.values() if other.is_on(node))
    order = victim_order(neighbors, session.shares, session.total, session.options)
    if not reclaims:
        return search.preempt(work, order)
    reclaimer = Reclaimer(job.queue, ZERO, job.preemptible)
    is_allowed = can_reclaim(session.shares, reclaimer, session.options).allowed
    return search.reclaim(work, reclaimer, order) if is_allowed else Finding()

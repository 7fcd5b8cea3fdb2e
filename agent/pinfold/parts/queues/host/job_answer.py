"""The answer of `pinfold queues reclaim` for a pod that waits on the accountant's own host.

The agent decides on such a pod. A simulated scheduler knows neither the pod's CPUs nor the victims' units.

With other reclaim options than the agent's, or a job that does not exist, the command simulates KAI-Scheduler instead, which
ignores CPU preferences and systemd units.
"""

from collections.abc import Callable, Sequence

from pinfold.parts.queues.simulator.cycle import EventKind, JobAnswer, SimulatedEvent
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.reclaim_search import VictimPiece
from pinfold.reconcile.preview import LocalWait

# by "namespace/name"; None unless the pod waits on a host that reclaims
type FindLocalWait = Callable[[str], LocalWait | None]


def answer_for_host(job: Job, jobs: Sequence[Job], find_wait: FindLocalWait) -> JobAnswer | None:
    """Return what the agent does about the job's next pod; None if that pod does not wait for this agent."""
    if not job.waiting or (wait := find_wait(job.waiting[0].name)) is None:
        return None
    if not wait.victims:
        return JobAnswer(job, None, wait.reason)
    pieces = tuple(VictimPiece.of(other, (pod,)) for other in jobs for pod in other.held if pod.name in wait.victims)
    names = tuple(dict.fromkeys(piece.job.name for piece in pieces))
    event = SimulatedEvent(1, EventKind.RECLAIMED, job.name, job.queue, names, pods=(job.waiting[0].name,))
    return JobAnswer(job, event, victims=pieces)

"""Detection of scheduling constraints that the simulation ignores, and that could change the real outcome."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from pinfold.model.text.plurals import join_names
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.room import WHOLE, Room
from pinfold.parts.queues.values import UncheckedConstraint

# The constraints of a running pod that affect other pods: resource claims use quota, anti-affinity excludes
# neighbours, and a background pod makes room.
_WHILE_RUNNING = frozenset(
    {UncheckedConstraint.RESOURCE_CLAIMS, UncheckedConstraint.POD_ANTI_AFFINITY, UncheckedConstraint.BACKGROUND_PODS}
)
_EFFECTS = frozendict(
    {
        UncheckedConstraint.RESOURCE_CLAIMS: "only the GPUs of known claims are counted, and no devices are selected",
        UncheckedConstraint.RUNTIME_CLASS: "the RuntimeClass's overhead, node selector and tolerations are not applied",
        UncheckedConstraint.CONFIG_MAPS: "KAI waits until the ConfigMaps exist",
        UncheckedConstraint.BACKGROUND_PODS: "KAI plans as if they were absent, and evicts those that are in a job's way",
        UncheckedConstraint.NODE_PLACEMENT: (
            "the cluster is treated as a single node, because the input has no Nodes or a total capacity was specified"
        ),
    }
)


@dataclass(frozen=True, slots=True)
class IgnoredConstraint:
    """A kind of scheduling constraint that the simulation does not check, and the jobs that use it."""

    constraint: UncheckedConstraint
    jobs: tuple[str, ...]  # "namespace/name"
    settings: tuple[str, ...] = ()  # for `UncheckedConstraint.SETTINGS`, which has no jobs

    def __str__(self) -> str:
        if self.settings:
            return f"{self.constraint} {', '.join(self.settings)}: the scheduler may decide differently"
        effect = _EFFECTS.get(self.constraint, "the scheduler may choose other nodes, or find none")
        return f"{self.constraint} of {join_names(self.jobs)}: {effect}"


def find_ignored_constraints(
    jobs: Iterable[Job],
    room: Room,
    options: QueueOptions,
    displaced_jobs: Collection[str] = (),
    job_to_list_first: str = "",
) -> tuple[IgnoredConstraint, ...]:
    """Return what the simulation ignores: first the jobs' unchecked constraints, then unsupported scheduler settings.

    displaced_jobs: the names of the jobs whose running pods are evicted or moved, and so must be rescheduled.
    job_to_list_first: the name of the job to list first under each constraint.
    """
    found: dict[str, list[str]] = {}
    without_nodes = WHOLE in room.free
    for job in jobs:
        for constraint in set(
            _find_unchecked_constraints(job, is_displaced=job.name in displaced_jobs, nodes_unknown=without_nodes)
        ):
            found.setdefault(constraint, []).append(job.name)
    ignored = [
        IgnoredConstraint(each, tuple(sorted(found[each], key=lambda name: (name != job_to_list_first, name))))
        for each in UncheckedConstraint
        if each in found
    ]
    if options.ignored_settings:
        ignored.append(IgnoredConstraint(UncheckedConstraint.SETTINGS, (), options.ignored_settings))
    return tuple(ignored)


def _find_unchecked_constraints(job: Job, *, is_displaced: bool, nodes_unknown: bool) -> Iterator[str]:
    for pod in job.pods:
        if pod.node is not None and not is_displaced:
            yield from (each for each in pod.unchecked if each in _WHILE_RUNNING)
        elif job.queue:
            yield from pod.unchecked
            if nodes_unknown and (pod.selector or pod.needs.affinity or _has_topology_constraint(job)):
                yield UncheckedConstraint.NODE_PLACEMENT


def _has_topology_constraint(job: Job) -> bool:
    return any(part.topology for part in job.gang.all_parts())

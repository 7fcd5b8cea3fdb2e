"""Records the cpuset with which each running container has started (`PodRecord.starts`).

Only a decision changes a cpuset. So if a reconciliation finds a new instance of a container before it has decided anything,
that instance has started with the container's present CPUs. A container that already ran before an upgrade, or before the
agent had a record of its pod, also counts with its present CPUs.
"""

from dataclasses import replace

from pinfold.model.derived import without_key
from pinfold.model.state import ContainerStart
from pinfold.policies.allocation.shared_cpus import find_container_cpus
from pinfold.reconcile.steps.reconciliation import Reconciliation


def record_starts(run: Reconciliation) -> None:
    """Add the containers that have started or restarted, and remove those that have stopped."""
    for (uid, name), instances in run.seen.instances.items():
        record = run.state.pods.get(uid)
        if record is None:
            continue
        start = record.starts.get(name)
        if start is not None and start.instance in instances:
            continue
        if instances:
            cpus = find_container_cpus(run.managers, run.state.grants.cpu, record.pod, name)
            run.put(replace(record, starts={**record.starts, name: ContainerStart(cpus, instances[0])}))
        elif start is not None:
            run.put(replace(record, starts=without_key(record.starts, name)))

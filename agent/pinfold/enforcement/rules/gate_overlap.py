"""Lets a pass of the reconcile loop overlap with the start gate, which may add a pod's exclusive CPUs to the pod's cgroup."""

from dataclasses import replace

from pinfold.enforcement.rules.drift import Drift
from pinfold.enforcement.rules.intents import Intents
from pinfold.enforcement.rules.write_plan import PinPlan
from pinfold.model.cgroup_names import PodCgroup


def keep_own_cpus_of_pods(plan: PinPlan) -> PinPlan:
    """Return the plan without intermediate cpusets in which a pod lacks its exclusive CPUs.

    A container may have started on those CPUs since the pod was read, and such a write would move it.
    """
    writes = []
    for pin in plan.pins:
        cpus = pin.settings.cpus
        if isinstance(pin.key, PodCgroup) and cpus and not pin.own <= cpus:
            writes.append(replace(pin, settings=replace(pin.settings, cpus=cpus | pin.own)))
        else:
            writes.append(pin)
    return replace(plan, pins=tuple(writes))


def is_extension_for_start(drift: Drift, intents: Intents) -> bool:
    """Return whether a pod's cpuset has only gained its exclusive CPUs, so that no other program needs to be suspected."""
    if not isinstance(drift.key, PodCgroup) or drift.cpusets is None:
        return False
    written, found = drift.cpusets
    return found != written and found == written | intents.of(drift.key).own

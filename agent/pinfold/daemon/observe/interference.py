"""Periodically samples the CPU counters of every running container or pod with exclusive CPUs.

Samples are stored separately from the published node state. They never trigger a report, an Event or an API write, and never
affect readiness.
"""

import time
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

from pinfold.daemon.decide.state import Snapshot
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Feature
from pinfold.enforcement.cgroups.usage import read_cpu_counters
from pinfold.enforcement.rules.interference import (
    CounterSample,
    MeasurementHistory,
    MeasurementTarget,
    NodeInterference,
    add_sample,
    find_measurement_targets,
    sum_cpu_times,
)
from pinfold.enforcement.rules.verification import NodeVerification
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet, union
from pinfold.status.formats.interference import encode_measurement
lazy from pinfold.explain.cpu_activity import is_virtual_machine, read_cpu_times

_MIN_INTERVAL_SECONDS = 2.0  # /proc/stat counts in hundredths of a second
# The sampling interval grows with the number of containers and pods that have exclusive CPUs. With many of them, every
# other sample at the default period of 10 s is skipped, which halves the cost.
_INTERVAL_SECONDS_PER_OWNER, _MAX_INTERVAL_SECONDS = 0.25, 15.0


class InterferenceMeter(Feature):
    """Measures interference on exclusive CPUs.

    Only the reconcile loop calls its methods. Any thread may read `interference`, which is replaced atomically.

    root: the directory that contains proc/ and sys/.
    cgroup_root: the cgroup mount point.
    """

    name = "interference"
    delays_pods = False

    def __init__(
        self,
        enforcement: Enforcement,
        root: Path = Path("/"),
        cgroup_root: Path = Path("/sys/fs/cgroup"),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._enforcement = enforcement
        self._root = root
        self._cgroup_root = cgroup_root
        self._clock = clock
        # the verification results from which the measured containers and pods were derived
        self._verdicts: object = None
        self._sampled_at = -_MIN_INTERVAL_SECONDS
        self.interference = NodeInterference()

    def check_containers(self, snapshot: Snapshot) -> None:
        """Update the set of containers and pods whose interference is measured."""
        if self._enforcement.verdicts is not self._verdicts:
            self._update_measurement_targets(snapshot.enforcement_target)
            self._verdicts = self._enforcement.verdicts

    def sample(self, snapshot: Snapshot, now_seconds: float) -> None:
        """Read the CPU counters, if the sampling interval has elapsed on the meter's own clock."""
        interval = min(len(self.interference.tracks) * _INTERVAL_SECONDS_PER_OWNER, _MAX_INTERVAL_SECONDS)
        if self._clock() - self._sampled_at >= max(interval, _MIN_INTERVAL_SECONDS):
            self._sample_cpu_counters()

    def _update_measurement_targets(self, target: EnforcementTarget) -> None:
        seen, tasks = self._enforcement.located
        online, before = target.machine.topology.all, self.interference.tracks
        subjects = find_measurement_targets(
            target.state, online, seen.paths, seen.groups, tasks, self._enforcement.verdicts
        )

        def carry_over_history(
            history: MeasurementHistory | str | None, new_target: MeasurementTarget | str
        ) -> MeasurementHistory | str:
            if isinstance(new_target, str):
                return new_target
            if isinstance(history, MeasurementHistory) and (history.subject.cpus, history.subject.group) == (
                new_target.cpus,
                new_target.group,
            ):
                return history._replace(subject=new_target)
            return MeasurementHistory(new_target)

        self.interference = NodeInterference(
            {key: carry_over_history(before.get(key), each) for key, each in subjects.items()}
        )

    def _sample_cpu_counters(self) -> None:
        hierarchy, tracks = self._enforcement.hierarchy, dict(self.interference.tracks)
        if hierarchy is None or not tracks:
            return
        times = read_cpu_times(self._root, virtual=self._is_virtual_machine)
        now_seconds = self._clock()  # after the first read, whose import would otherwise count as other tasks' time
        for owner, track in tracks.items():
            if isinstance(track, MeasurementHistory):
                subject = track.subject
                if (own := read_cpu_counters(hierarchy, subject.group, subject.limited)) is None:
                    tracks[owner] = MeasurementHistory(subject, reason="its cgroup no longer exists")
                else:
                    tracks[owner] = add_sample(
                        track, CounterSample(now_seconds, own, sum_cpu_times(times, subject.cpus))
                    )
        self.interference = NodeInterference(tracks)
        self._sampled_at = now_seconds

    @cached_property
    def _is_virtual_machine(self) -> bool:
        return is_virtual_machine(self._root)

    def interference_diagnosis_inputs(
        self, target: EnforcementTarget, verification: NodeVerification, pod_name: str
    ) -> Mapping[str, Any]:
        """Return the data that `pinfold explain` needs to find the causes of interference.

        The command analyzes this data in its own process, not in the agent.

        pod_name: the pod's "namespace/name".
        """
        state, topology = target.state, target.machine.topology
        owners = []
        for pod, container, reading in self.interference.iter_readings(state, verification):
            if pod.namespaced_name == pod_name and not target.released:
                cpus = reading.cpus
                owner: dict[str, Any] = {"reading": encode_measurement(container, reading)}
                if isinstance(track := self.interference.tracks.get((pod.uid, container)), MeasurementHistory):
                    cores = union(CPUSet(mask) for mask in topology.core_masks.values() if mask & cpus.mask)
                    nodes = CPUSet.of(node for node, mask in topology.numa_masks.items() if mask & cpus.mask)
                    owner |= {"cgroup": str(track.subject.group), "siblings": str(cores - cpus), "nodes": str(nodes)}
                owners.append(owner)
        containers = {
            str(group): f"{state.pods[key.pod].pod.namespaced_name}/{key.container}"
            for key, group in self._enforcement.located.seen.paths.items()
            if owners and isinstance(key, ContainerCgroup) and key.pod in state.pods
        }
        paths = {"root": str(self._root.absolute()), "cgroupRoot": str(self._cgroup_root.absolute())}
        return {**paths, "owners": owners, "containers": containers}

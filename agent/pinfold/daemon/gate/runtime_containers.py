"""What the runtime has reported through NRI, as one value that any thread may read."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

from pinfold.daemon.gate.starts import StartOutcome
from pinfold.enforcement.formats.nri import NRIContainer
from pinfold.enforcement.rules.added_cpus import record_added_cpus
from pinfold.enforcement.rules.intents import AddedCPUs
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.derived import without_key
from pinfold.model.state import State


def to_container_cgroup(container: NRIContainer) -> ContainerCgroup:
    """Return the key of the container's cgroup."""
    return ContainerCgroup(container.pod_uid, container.name, container.id)


@dataclass(frozen=True, slots=True)
class RuntimeContainers:
    """The runtime's pods and containers. The mappings are keyed by container ID."""

    instances: Mapping[str, ContainerCgroup] = frozendict()
    """The containers whose cgroups the reconcile loop enforces. A new one is added after the gate has written it."""
    sandboxes: frozenset[str] = frozenset()
    """IDs of the pods' pause containers."""
    starting: frozenset[str] = frozenset()
    """IDs of the created containers whose start the plugin has not seen. It misses one that began before it connected."""
    sandbox_specs: Mapping[str, Settings] = frozendict()
    """What the sandboxed ones among them have in their specs."""
    outcomes: Mapping[str, StartOutcome] = frozendict()
    """How each container has started, if the plugin has seen that."""
    started_before_resize: Mapping[str, NRIContainer] = frozendict()
    """The containers that started with a CPU request that no pod source had reported yet."""
    created: frozenset[str] = frozenset()
    """UIDs of the pods that had no allocation yet when the runtime called CreateContainer."""
    held: frozenset[str] = frozenset()
    """UIDs of those for which the latest such call was rejected."""
    added_cpus: AddedCPUs = frozendict()
    """See `pinfold.enforcement.rules.added_cpus`."""

    def after_listing(self, containers: Sequence[NRIContainer], state: State) -> Self:
        """Take over the list with which a connection begins."""
        instances = {}
        starting = set()
        confirmed = {}  # a cgroup also has other CPUs than its spec if its container started unpinned
        for container in containers:
            instances[container.id] = to_container_cgroup(container)
            if container.is_created:
                starting.add(container.id)
            if added := self.added_cpus.get(container.pod_uid, {}).get(container.name):
                confirmed[container.pod_uid, container.name] = added & container.cpus
        return replace(
            self,
            instances=instances,
            sandboxes=frozenset(container.sandbox_id for container in containers),
            starting=frozenset(starting),
            held=self.held - {container.pod_uid for container in containers},
            outcomes={instance: outcome for instance, outcome in self.outcomes.items() if instance in instances},
            started_before_resize={key: each for key, each in self.started_before_resize.items() if key in instances},
            added_cpus=record_added_cpus({}, state, confirmed),
        )

    def after_creation(self, container: NRIContainer, sandbox_spec: Settings | None) -> Self:
        """Expect the start of a container."""
        specs = self.sandbox_specs
        if sandbox_spec is not None:
            specs = {**specs, container.id: sandbox_spec}
        return replace(self, starting=self.starting | {container.id}, sandbox_specs=specs)

    def before_start(self, container: NRIContainer, state: State) -> Self:
        """Take the added CPUs from the spec, which is final now."""
        added = record_added_cpus(self.added_cpus, state, {(container.pod_uid, container.name): container.cpus})
        return replace(self, starting=self.starting | {container.id}, added_cpus=added)

    def after_start(self, container: NRIContainer, outcome: StartOutcome) -> Self:
        """Hand a container over to the reconcile loop."""
        return replace(
            self,
            instances={**self.instances, container.id: to_container_cgroup(container)},
            starting=self.starting - {container.id},
            sandbox_specs=without_key(self.sandbox_specs, container.id),
            outcomes={**self.outcomes, container.id: outcome},
        )

    def without_container(self, container_id: str) -> Self:
        """Forget a container that the runtime has removed."""
        return replace(
            self,
            instances=without_key(self.instances, container_id),
            starting=self.starting - {container_id},
            sandbox_specs=without_key(self.sandbox_specs, container_id),
            outcomes=without_key(self.outcomes, container_id),
            started_before_resize=without_key(self.started_before_resize, container_id),
        )

    def without_pod(self, uid: str, sandbox_id: str) -> Self:
        """Forget a pod sandbox that the runtime has removed."""
        sandboxes = self.sandboxes - {sandbox_id}
        return replace(self, sandboxes=sandboxes, created=self.created - {uid}, held=self.held - {uid})

"""A snapshot of everything that explains an admission."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from pinfold.explain.display.explanation import Explanation, explain_each
from pinfold.explain.rules.queue_finding import QueuePreview
from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.queue import QUEUE_LABEL
from pinfold.model.state import State
from pinfold.pods.formats.workloads.pod_templates import PodTemplate
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.observation import RejectedPod


@dataclass(frozen=True, slots=True)
class AdmissionSnapshot:
    """A node as a new pod would find it."""

    managers: Managers
    capacity: NodeCapacity
    state: State
    hugepages: FreeHugepages | None = None
    is_paused: bool = False
    devices: NodeDevices = NO_DEVICES
    queue_label: str = QUEUE_LABEL
    rejected: tuple[RejectedPod, ...] = ()  # the pods that wait for room

    def explain(self, templates: Iterable[PodTemplate], queues: QueuePreview | None = None) -> Iterator[Explanation]:
        """Simulate admitting the pods in order, and explain each result."""
        return explain_each(
            self.managers,
            self.capacity,
            self.state,
            templates,
            self.hugepages,
            is_paused=self.is_paused,
            devices=self.devices,
            queues=queues,
            rejected=self.rejected,
        )

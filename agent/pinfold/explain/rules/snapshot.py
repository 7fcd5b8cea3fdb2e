"""The node as one value, from which every explanation starts.

Three places build it: `NodeView.take_snapshot` in the agent, commands/explain/offline_node.py without an agent, and
../snapshot_encoding.py in a client of the agent.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from pinfold.explain.rules.queue_finding import QueuePreview
from pinfold.explain.rules.sharing_reasons import SharingReason
from pinfold.model.devices import NodeDevices
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.observation import RejectedPod
lazy from pinfold.reconcile.steps.reconciliation import Handlers


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSnapshot(AdmissionNode):
    """A node as a new pod would find it. No field has a default, so that no interface can omit a fact."""

    capacity: NodeCapacity  # a manifest has not passed a kubelet's check yet
    suspension: SharingReason | None  # why the allocations of `state` are not in force; they still decide a trial
    stall: str  # why the agent decides on no pod now, such as a state that it cannot save; "" if it does
    devices: NodeDevices
    rejected: tuple[RejectedPod, ...]  # the pods that wait for room
    releasable: tuple[str, ...]  # UIDs of the pods that give way to any other: see `Observation.releasable`
    queue_label: str
    queues: QueuePreview | None  # None if no queue is checked
    locate_device: Callable[[DesiredPod], DesiredPod] = field(compare=False)  # resolves a `near=` preference

    @property
    def handlers(self) -> Handlers:
        return () if self.queues is None else self.queues.handlers

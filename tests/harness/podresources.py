"""The PodResources view of some pods, from the agent's own builder."""

from collections.abc import Iterable

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import Grants, PodRecord, State
from pinfold.podresources.values import PassedDevices, PodResourcesView
from pinfold.podresources.view import PodResourcesViewBuilder, Shape
from tests.harness.states import EPOCH


def podresources_view(
    pods: Iterable[Pod], grants: Grants, allocatable_cpus: CPUSet, shape: Shape = Shape.V1_37
) -> PodResourcesView:
    """Build the view for pods without problems or devices."""
    state = State(EPOCH, grants=grants, pods={pod.uid: PodRecord(pod) for pod in pods})
    return PodResourcesViewBuilder(shape).build_view(state, allocatable_cpus, PassedDevices())

"""A pod as its source lists it: what the sources hand to a reconciliation."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.eviction import DEFAULT_GRACE_SECONDS
from pinfold.model.occupancy import BoundPod
from pinfold.model.pod import Pod
from pinfold.model.resource_claims import ClaimReference
from pinfold.model.state import Resize
from pinfold.pods.lint.findings import LintFinding
from pinfold.policies.memorymanager.static import finished_before
from pinfold.policies.peak import list_init_containers
from pinfold.policies.pods.partitions import is_partitioned
from pinfold.policies.pods.qos import has_qos_cgroup

NO_RESIZE = Resize()


@dataclass(frozen=True, slots=True)
class DesiredPod:
    """A pod that should run on this node, as reported by a pod source."""

    pod: Pod
    source: str = "manifests"
    fingerprint: str = ""  # a hash of its manifest without cpu and memory; "" for other sources
    terminal: bool = False  # on a Kubernetes node: the pod has terminated permanently
    running: str = ""  # on a Kubernetes node: the last running container, in start order
    controller: str = ""  # the kind of its controlling owner; "" if it has none
    controller_name: str = ""
    line: int = field(default=0, compare=False)  # the manifest line on which the pod starts
    findings: tuple[LintFinding, ...] = field(default=(), compare=False)  # keys of its manifest that have no effect
    resize: Resize = NO_RESIZE  # on a Kubernetes node: the desired and actual sizes from the pod's status
    phase: str = ""  # on a Kubernetes node: the phase in the pod's status
    # on a Kubernetes node: containers ("" for the pod level) whose sizes in `pod` are desired and may not be allocated
    unconfirmed: tuple[str, ...] = ()
    restartable: tuple[str, ...] = ()  # on a Kubernetes node: containers that are restarted regardless of exit code
    running_containers: tuple[ContainerCgroup, ...] = ()  # on a Kubernetes node: from the pod's status
    claims: tuple[ClaimReference, ...] = ()  # on a Kubernetes node: its resource claims (DRA)
    is_finishing: bool = False  # on a Kubernetes node: its app containers have exited permanently
    grace_seconds: int = DEFAULT_GRACE_SECONDS  # of a manifest: its terminationGracePeriodSeconds
    # the decoded manifest without its status, cpu and memory
    manifest: Mapping[str, Any] | None = field(default=None, compare=False, repr=False)
    finished_init_containers: tuple[ContainerCgroup, ...] = ()  # from the pod's status
    awaits_restart: bool = False  # the kubelet is stopping a container for a resize
    # on a Kubernetes node: `metadata.generation`, if the status shows that the kubelet has applied it
    applied_generation: int | None = None
    bound: BoundPod = field(init=False, compare=False, repr=False)  # the pod's entry in occupancy reports
    is_initializing: bool = field(init=False, compare=False, repr=False)  # an init container runs, or has yet to run

    def __post_init__(self) -> None:
        object.__setattr__(self, "bound", BoundPod(self.pod.namespace, self.pod.name, self.phase))
        finished = {key.container for key in self.finished_init_containers}
        if self.running:
            finished |= finished_before(self.pod.containers, self.running)
        object.__setattr__(self, "is_initializing", not finished.issuperset(list_init_containers(self.pod)))


def may_have_devices(desired: DesiredPod) -> bool:
    """Return whether any container of the pod requests an extended resource, or the pod has a resource claim."""
    limits = (*each.resources.limits for each in desired.pod.containers)
    return bool(desired.claims) or any("/" in name for name in limits)


def is_plain_shared_pod(desired: DesiredPod) -> bool:
    """Return whether a pod runs in the shared pool, has no devices, and is not being resized."""
    pod, resize = desired.pod, desired.resize
    if resize.desired is not None or resize.actual is not None or may_have_devices(desired) or is_partitioned(pod):
        return False
    return has_qos_cgroup(pod)

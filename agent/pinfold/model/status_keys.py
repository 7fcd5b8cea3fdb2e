"""The keys of the node's status, as `pinfold status -o json` prints it. status/formats/status_json.py builds it.

Each key's annotation has its description, from which docs/reference/api.md is generated.
"""

from typing import Annotated, Literal, NotRequired, TypedDict

INTERNAL = "internal"  # in place of a description: `pinfold status -o json` does not print the key

Measure = Literal["lost", "others", "steal"]


class ProblemEntry(TypedDict):
    """The fields of one problem."""

    kind: Annotated[str, "The problem's [kind](metrics.md#agent)."]
    pods: Annotated[list[str], "The pods that it concerns. `?/?` is one whose name cannot be read."]
    files: Annotated[list[str], "The files that it concerns."]
    remedy: Annotated[str, "What to do."]


class PolicyEntry(TypedDict):
    """The policies in effect."""

    cpuManagerPolicy: Annotated[str, "The CPU Manager policy."]
    memoryManagerPolicy: Annotated[str, "The Memory Manager policy."]
    topologyManagerPolicy: Annotated[str, "The Topology Manager policy."]
    topologyManagerScope: Annotated[str, "The Topology Manager scope."]


class CPUPools(TypedDict):
    """The node's CPUs by use."""

    online: Annotated[str, "The online CPUs."]
    reserved: Annotated[str, "The reserved CPUs."]
    shared: Annotated[str, "The shared pool."]
    isolated: Annotated[str, "The CPUs that the kernel isolates."]


class MemoryAmounts(TypedDict):
    """One type of memory on one NUMA node."""

    allocatable: Annotated[int, "The amount that pods can be allocated."]
    reserved: Annotated[int, "The allocated amount."]
    free: Annotated[int, "The amount that is not allocated."]


class HeldCPUs(TypedDict):
    """A pod's exclusive CPUs on one NUMA node."""

    pod: Annotated[str, "`NAMESPACE/NAME`, or `unknown/UID` until a source lists the pod."]
    cpus: Annotated[str, "Its exclusive CPUs on this NUMA node."]


class HeldMemory(TypedDict):
    """A pod's pinned memory of one type that includes a given NUMA node."""

    pod: Annotated[str, "The pod, as in `numa[].held[]`."]
    size: Annotated[int, "The size. Memory that spans NUMA nodes is listed in full on each."]
    numa: Annotated[list[int], "The NUMA nodes that it spans."]


class NUMAMemory(TypedDict):
    """One type of memory on one NUMA node, with its owners."""

    type: Annotated[str, "`memory`, or a size of hugepages."]
    allocatable: Annotated[int, "The amount that pods can be allocated."]
    free: Annotated[int, "The amount that is not allocated."]
    held: Annotated[list[HeldMemory], "The allocations."]


class NUMAEntry(TypedDict):
    """The allocations on one NUMA node."""

    node: Annotated[int, "The ID of the NUMA node."]
    cpus: Annotated[str, "Its online CPUs."]
    reserved: Annotated[str, "Its reserved CPUs."]
    shared: Annotated[str, "Its part of the shared pool, without reserved CPUs."]
    freeIsolated: Annotated[str, "Its isolated CPUs that are not allocated."]
    held: Annotated[list[HeldCPUs], "The exclusive allocations, in the order of admission."]
    memory: Annotated[list[NUMAMemory], "Its memory by type. Empty without the `Static` memory policy."]
    hasMemory: Annotated[bool, "Whether it has any memory."]


class BlockEntry(TypedDict):
    """A block of pinned memory."""

    type: Annotated[str, "`memory`, or a size of hugepages."]
    size: Annotated[int, "The size of the block."]
    numa: Annotated[list[int], "The block's NUMA nodes."]


class ConditionEntry(TypedDict):
    """A resize condition, as the kubelet would set it."""

    type: Annotated[str, "`PodResizePending` or `PodResizeInProgress`."]
    status: Annotated[str, "The condition's status."]
    reason: Annotated[str, "The condition's reason."]
    message: Annotated[str, "The condition's message."]


class ReservationEntry(TypedDict):
    """The free resources that are kept for a pod."""

    cpus: Annotated[str, "The CPUs that are set aside."]
    memory: Annotated[list[BlockEntry], "The memory that is set aside."]


class ClaimedDeviceEntry(TypedDict):
    """A device that a pod has claimed through DRA."""

    driver: Annotated[str, "The device's driver."]
    name: Annotated[str, "The device's name."]
    numa: Annotated[int | None, "Its NUMA node, or `null`."]
    containers: Annotated[list[str], "The containers that use it."]


class CoreTypesField(TypedDict, total=False):
    """The field of a pod or container on a hybrid processor."""

    coreTypes: Annotated[dict[str, str], "On a hybrid processor, its allocated CPUs by core type."]


class IdleCPUsField(TypedDict, total=False):
    """The field of a container that runs on one thread per core."""

    idleCpus: Annotated[str, "The SMT siblings that are allocated to it and kept idle."]


class PreferencesField(TypedDict, total=False):
    """The field of a pod with CPU preferences."""

    cpuPreferences: Annotated[
        str, "The [CPU preferences](../guides/cpus.md#choose-which-cpus-a-workload-gets) that it was granted."
    ]


class FindingEntry(TypedDict):
    """Something that is wrong with a pod, or worth a note."""

    kind: Annotated[str, "A name for programs, such as `unplaced`. Later versions can add kinds."]
    label: Annotated[str, "A few words for people, as in the table of [marks](../guides/troubleshooting.md#marks)."]
    severity: Annotated[str, "`error`, `warning` or `note`."]
    message: Annotated[str, "What was found."]
    remedy: Annotated[str, "What to do. Empty if nothing is known, or if the message says it."]


class FindingFields(TypedDict):
    """The keys that repeat the text of one finding. A new kind of finding needs none."""

    resizeMessage: Annotated[str, "Why the resize is not applied."]
    resizeHint: Annotated[str, "What would let the resize proceed."]
    unplaced: Annotated[str, "Why it has none of the exclusive resources that it requested."]
    degraded: Annotated[str, "Why its allocation does not match its size or policy."]
    degradedReason: Annotated[str, "A machine-readable reason for `degraded`."]
    misaligned: Annotated[str, "Why its devices are not aligned with its CPUs."]
    unbalanced: Annotated[str, "Why the kernel does not balance its threads across its CPUs."]
    canExceedLimit: Annotated[str, "Why it can use more CPU time than its limit."]
    startedUnpinned: Annotated[str, "Which containers started before they were pinned."]
    notApplied: Annotated[str, "Why the kernel does not enforce its allocation."]
    unverified: Annotated[str, "Why its allocation cannot be verified."]
    notPinned: Annotated[str, "Why it is not pinned, although the node's policies would pin it."]
    whyShared: Annotated[str, "Why it does not qualify for the exclusive CPUs that it appears to request."]


class OptionalFindingFields(TypedDict, total=False):
    """The same, for the keys that a pod has only if they apply."""

    waiting: Annotated[str, "Why its containers are kept from starting. They do not run on their `cpus` meanwhile."]
    unmetPreferences: Annotated[str, "Which preferences are not met, and why."]
    memoryNotPinned: Annotated[str, "Why it has no pinned memory although the policy is `Static`, and how to get that."]
    splitInMemoryGroup: Annotated[
        str, "How its [CPUs are split](../guides/memory.md#pods-that-need-several-numa-nodes)."
    ]
    loweredQuotas: Annotated[
        str,
        "The lowered quotas of a pod that [shares its CPU limit](../guides/pod-level.md#are-pinned-containers-throttled).",
    ]


class Measurement(TypedDict):
    """The interference on the exclusive CPUs of a container or pod."""

    container: Annotated[str, "The container's name. Empty for a pod-level allocation."]
    cpus: Annotated[str, "The measured CPUs."]
    level: Annotated[str, "`quiet`, `disturbed` or `unknown`."]
    excess: Annotated[Literal[Measure, ""], "The measure that exceeds its threshold, or empty."]
    lost: Annotated[float | None, "The fraction of time in which it waited for a CPU, or `null`."]
    others: Annotated[float | None, "The fraction of CPU time that other tasks used, or `null`."]
    steal: Annotated[float | None, "The fraction of CPU time that the hypervisor took, or `null`."]
    windowSeconds: Annotated[float, "The length of the measurement."]
    reason: Annotated[str, "Why a measure is unknown."]


class PodIdentity(TypedDict):
    """The keys that identify a pod."""

    uid: Annotated[str, "The pod's UID."]
    namespace: Annotated[str, "The pod's namespace."]
    name: Annotated[str, "The pod's name."]


class InterferenceEntry(PodIdentity, Measurement):
    """A measurement with its pod."""


class ContainerEntry(CoreTypesField, IdleCPUsField):
    """The allocation of one container."""

    name: Annotated[str, "The container's name."]
    isolation: Annotated[str, "`container` for exclusive CPUs, `pod` for the pod shared pool, or `host`."]
    cpus: Annotated[str, "Its allocated CPUs, or the CPUs that it shares if it has none."]
    memory: Annotated[list[BlockEntry], "Its pinned memory."]
    whyShared: Annotated[str, "Why it has no exclusive CPUs."]
    enforcement: Annotated[str | None, "`applied`, `not applied` or `unknown`; `null` if it is not running."]
    enforcementReason: Annotated[str, "Why `enforcement` is not `applied`."]


class OptionalPodFields(TypedDict, total=False):
    """The fields that a pod has only if they apply."""

    claimedDevices: Annotated[
        list[ClaimedDeviceEntry], "The devices of its [claims](../guides/gpus.md#resource-claims-dra)."
    ]
    unit: Annotated[str, "The service of a [pin](../guides/systemd.md)."]
    workloadState: Annotated[str, "`running`, `stopped` or `failed`, for a pin whose cgroups can be read."]
    readings: Annotated[dict[str, InterferenceEntry], INTERNAL]  # see `attach_measurements_to_pods`


class PodEntry(PodIdentity, CoreTypesField, PreferencesField, FindingFields, OptionalFindingFields, OptionalPodFields):
    """An admitted pod."""

    qos: Annotated[str, "The QoS class."]
    phase: Annotated[str, "`admitted`, `running`, `terminating` or `terminal`."]
    admittedSeconds: Annotated[float, "When it was admitted."]
    cpus: Annotated[str | None, "The CPUs of its pod-level allocation, or `null`."]
    memory: Annotated[list[BlockEntry], "The memory of its pod-level allocation."]
    resize: Annotated[str, "The state of its resize, as `resize.state` in the occupancy report."]
    conditions: Annotated[list[ConditionEntry], "Its resize conditions."]
    reservation: Annotated[ReservationEntry | None, "What is set aside while it waits for resources, or `null`."]
    findings: Annotated[
        list[FindingEntry], "What is wrong with it, most important first. Other keys repeat some texts."
    ]
    containers: Annotated[list[ContainerEntry], "Its containers."]


class RejectedPodEntry(PodIdentity):
    """A rejected pod, or the rejected edit of an admitted pod."""

    qos: Annotated[str, "The QoS class."]
    reason: Annotated[str, "A machine-readable reason for the rejection."]
    message: Annotated[str, "A human-readable reason for the rejection."]
    hint: Annotated[str, "What would let the pod be admitted."]
    asked: Annotated[dict[str, int], "The exclusive CPUs and pinned memory that it requests, by resource name."]


class SavedUnitEntry(TypedDict):
    """A unit that was stopped with an evicted service."""

    name: Annotated[str, "The unit's name."]
    wasEnabled: Annotated[bool, "Whether it was enabled when it was stopped."]
    cancelled: Annotated[bool, "Whether its start is cancelled."]


class EvictionEntry(TypedDict):
    """One victim of a reclaim."""

    pod: Annotated[str, "The victim, as `NAMESPACE/NAME`."]
    queue: Annotated[str, "The victim's queue."]
    uid: Annotated[str, "The victim's UID."]
    admittedSeconds: Annotated[float, "When the victim was admitted."]
    reclaimer: Annotated[str, "The pod for which it was evicted."]
    reclaimerQueue: Annotated[str, "That pod's queue."]
    rule: Annotated[str, "The rule that allowed the eviction."]
    message: Annotated[str, "That rule, with the amounts that it compared."]
    decidedSeconds: Annotated[float, "When the eviction was decided."]
    inputs: Annotated[str, "A hash of the manifests and queues at that time."]
    graceSeconds: Annotated[int, "The victim's grace period."]
    signalledSeconds: Annotated[float, "When the victim was told to stop, or 0."]
    service: Annotated[str, "The victim's systemd service, or empty."]
    units: Annotated[list[SavedUnitEntry], "The [units to start](../optional/teams.md#evicted-services) at its return."]
    idleUnits: Annotated[list[str], "The units that stay inactive then."]
    clients: Annotated[list[str], "The services that are started then if they have failed."]
    phase: Annotated[str, "`stopping`, `waiting` or `finished`."]


class NRIEntry(TypedDict):
    """The agent's connection to the container runtime."""

    runtime: Annotated[str, "The container runtime."]
    validator: Annotated[
        str, "`enabled`, `disabled`, `unsupported`, `disconnected`, or `unknown` until the runtime creates a container."
    ]


class IsolationPart(TypedDict):
    """The isolation of the host's services, interrupts or workqueues."""

    state: Annotated[str, "`isolated`, `pending` or `not isolated`."]
    isolated: Annotated[int, "The number of isolated settings."]
    exempt: Annotated[list[str], "The settings that are exempt."]
    failed: Annotated[dict[str, str], "The error of each setting that has failed."]
    pending: Annotated[list[str], "The settings that are not in effect yet."]


class HostIsolationEntry(TypedDict):
    """The state of host isolation."""

    cpus: Annotated[str, "The CPUs that the host is kept off."]
    remainingCpus: Annotated[str, "The CPUs that the host keeps once every pin's workload has started."]
    waitingFor: Annotated[list[str], "The pins whose CPUs the host keeps until their workloads start in their slices."]
    parts: Annotated[dict[str, IsolationPart], "Each isolated part of the host."]


class AgentEntry(TypedDict):
    """The agent's process."""

    pid: Annotated[int, "Its process ID."]
    startedSeconds: Annotated[float, "When it started."]
    page: Annotated[str, "The URL of the status page, or empty."]
    observeOnly: Annotated[bool, "Whether the kubelet pins the pods, so that the allocations are a preview."]


class ProblemFields(TypedDict):
    """The problems of a node, which the node service has under the same names."""

    problems: Annotated[list[str], "The current problems, one sentence each."]
    problemDetails: Annotated[list[ProblemEntry], "One element for each of `problems`."]


class Status(ProblemFields):
    """The status of a node. The node's view adds `evictions` and `drift`, and the control socket the last three keys."""

    epoch: Annotated[str, "The epoch of the state. Occupancy reports are versioned separately."]
    generation: Annotated[int, "The version of the state within its epoch."]
    ready: Annotated[bool, "Whether all readiness checks pass."]
    paused: Annotated[bool, "Whether the node is paused or released."]
    released: Annotated[bool, "Whether the node is released."]
    notEnforced: Annotated[str, "What is not enforced, and why."]
    enforcement: Annotated[
        dict[str, int],
        "The number of running containers, by whether "
        "[the kernel enforces their allocation](../guides/guarantees.md#verification).",
    ]
    policy: Annotated[PolicyEntry, "The policies in effect."]
    cpus: Annotated[CPUPools, "The node's CPUs."]
    memory: Annotated[dict[str, dict[str, MemoryAmounts]], "The memory by NUMA node and then by type."]
    numa: Annotated[list[NUMAEntry], "The allocations on each NUMA node."]
    pods: Annotated[list[PodEntry], "The admitted pods."]
    refused: Annotated[list[RejectedPodEntry], "The rejected pods."]
    interference: Annotated[
        list[InterferenceEntry],
        "The [interference](../guides/troubleshooting.md#interference-on-exclusive-cpus) on each container or pod "
        "with exclusive CPUs.",
    ]
    evictions: NotRequired[
        Annotated[
            list[EvictionEntry],
            "The pods that [were evicted](../optional/teams.md#which-pods-are-evicted), oldest first.",
        ]
    ]
    drift: NotRequired[Annotated[list[str], INTERNAL]]  # for the status page and the node service
    hostIsolation: NotRequired[
        Annotated[HostIsolationEntry, "The state of [host isolation](../optional/host-isolation.md), if it is in use."]
    ]
    nri: NotRequired[Annotated[NRIEntry, "The connection to the runtime, with `enforcement.nri`."]]
    agent: NotRequired[Annotated[AgentEntry, "The agent's process."]]


def get_idle_state(pod: PodEntry) -> str:
    """Return "stopped" or "failed" for a pin without a process, whose `phase` does not show that; otherwise ""."""
    state = pod.get("workloadState", "running")
    return "" if state == "running" else state


def list_marks(pod: PodEntry) -> list[FindingEntry]:
    """Return a pod's errors and warnings."""
    return [finding for finding in pod["findings"] if finding["severity"] != "note"]


def describe_finding(finding: FindingEntry) -> str:
    """Return a finding's message with its remedy."""
    return "; ".join(filter(None, (finding["message"], finding["remedy"])))

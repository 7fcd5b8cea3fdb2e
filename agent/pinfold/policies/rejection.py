"""Pod rejections, with the kubelet's reasons and messages (kubelet lifecycle and cm/admission)."""

from dataclasses import dataclass

from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import CPU, MEMORY

PAUSED = "Paused"
PAUSED_MESSAGE = "no new exclusive CPUs or memory are allocated while the agent is paused"
PAUSED_HINT = "resume with `pinfold pause --off`"


@dataclass(frozen=True, slots=True)
class LackOfRoom:
    """Marks a rejection whose cause is that too little is free. A smaller request, or waiting, may help."""


class RejectionError(AgentError):
    """A pod cannot be admitted. The message starts with the kubelet's text.

    reason: the reason shown in the pod's status.
    rule: a description of the rule that caused the rejection, shown by `pinfold explain`.
    shortage: set if too little is free.
    failed_manager: the resource manager that failed, "cpu" or "memory"; "" if another check did.
    """

    exit_status = 1
    reason = "UnexpectedAdmissionError"
    rule = ""
    failed_manager = ""

    def __init__(
        self, message: str, *, hint: str | None = None, rule: str = "", shortage: LackOfRoom | None = None
    ) -> None:
        super().__init__(message, hint=hint)
        self.shortage = shortage
        if rule:
            self.rule = rule


class PausedError(RejectionError):
    """The pod fits, but the agent is paused."""

    reason = PAUSED
    rule = "a paused agent admits only pods that need no exclusive CPUs or pinned memory"

    def __init__(self) -> None:
        super().__init__(PAUSED_MESSAGE, hint=PAUSED_HINT)


class SMTAlignmentError(RejectionError):
    """The request cannot be satisfied with whole cores, as full-pcpus-only requires."""

    reason = "SMTAlignmentError"
    rule = "full-pcpus-only allocates only whole cores that have no reserved thread"
    failed_manager = CPU

    @classmethod
    def not_multiple(cls, cpus: int, group_size: int) -> SMTAlignmentError:
        return cls(
            f"SMT Alignment Error: requested {cpus} cpus not multiple cpus per core = {group_size}",
            hint=f"request a multiple of {group_size} CPUs, such as {cpus + group_size - cpus % group_size}",
        )

    @classmethod
    def not_enough(cls, free: int, cpus: int, group_size: int, *, hint: str = "") -> SMTAlignmentError:
        return cls(
            "SMT Alignment Error: not enough free physical CPUs: "
            f"available physical CPUs = {free}, requested CPUs = {cpus}, CPUs per core = {group_size}",
            hint=hint or f"request at most {free - free % group_size} CPUs, or wait for other pods to terminate",
            shortage=LackOfRoom(),
        )

    @classmethod
    def uneven(
        cls, loose: CPUSet, cpus: int, *, hint: str = "", shortage: LackOfRoom | None = None
    ) -> SMTAlignmentError:
        return cls(
            f"SMT Alignment Error: requested {cpus} cpus cannot be made of whole cores, CPUs {loose} would share a core",
            hint=hint
            or "this machine's cores have different numbers of threads; request a CPU count that fills whole cores "
            "(see `pinfold topology`)",
            shortage=shortage,
        )


class TopologyAffinityError(RejectionError):
    """The topology policy rejects the pod because there is no acceptable NUMA alignment."""

    reason = "TopologyAffinityError"


class EmptyPodSharedPoolError(RejectionError):
    """The pod is rejected because its exclusive containers leave no pod-level resources for its other containers (KEP-5526)."""

    reason = "EmptyPodSharedPoolError"
    rule = "exclusive containers must leave part of the pod-level resources for the pod's other containers"

    @classmethod
    def long_running(cls, resource: str) -> EmptyPodSharedPoolError:
        error = cls(
            f"pod rejected, sum of exclusive container {resource} requests equals pod budget, "
            f"leaving no {resource}{'s' if resource == 'cpu' else ''} for shared containers",
            hint=f"increase {resource} in .spec.resources, or reduce an exclusive container's request",
        )
        error.failed_manager = CPU if resource == CPU else MEMORY
        return error

    @classmethod
    def init(cls, resource: str) -> EmptyPodSharedPoolError:
        error = cls(
            "pod rejected, pod has shared init containers but no "
            f"{resource}{'s' if resource == 'cpu' else ''} available for them",
            hint=f"increase {resource} in .spec.resources, or reduce a restartable init container's request",
        )
        error.failed_manager = CPU if resource == CPU else MEMORY
        return error


class AllocationError(RejectionError):
    """A generic failure to allocate CPUs, reported with the reason UnexpectedAdmissionError."""

    rule = "the requested CPUs and memory must be free after the NUMA nodes are chosen"
    failed_manager = CPU

    def __init__(
        self, why: str, *, hint: str | None = None, note: str = "", rule: str = "", shortage: LackOfRoom | None = None
    ) -> None:
        super().__init__(
            f"Allocate failed due to {why}, which is unexpected{note}", hint=hint, rule=rule, shortage=shortage
        )


class MemoryAllocationError(AllocationError):
    """A failure of the memory manager to allocate memory or hugepages."""

    failed_manager = MEMORY

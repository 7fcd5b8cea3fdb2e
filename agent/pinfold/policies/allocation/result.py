"""The result of admitting one pod: its allocation or rejection reason, and the merged topology hints."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from pinfold.model.devices import PodDevices
from pinfold.model.state import Grants
from pinfold.policies.eligibility import ExclusiveRequests
from pinfold.policies.rejection import PAUSED, LackOfRoom, RejectionError
from pinfold.policies.topologymanager.hints import Hint, ProviderHints
from pinfold.policies.topologymanager.merge import Merged


@dataclass(frozen=True, slots=True)
class AdmissionResult:
    """The result of admitting one pod."""

    admitted: bool
    grants: Grants  # the node's allocations after the admission; unchanged if the pod is rejected
    claims: ExclusiveRequests
    reason: str = ""
    message: str = ""
    hint: str = ""
    affinities: Mapping[str, Hint] = frozendict()  # container -> the merged hint of its allocation
    merges: tuple[MergeStep, ...] = ()  # every hint merge, in order
    rule: str = ""  # a description of the rule that rejected the pod
    shortage: LackOfRoom | None = None  # see `RejectionError`
    failed_manager: str = ""  # see `RejectionError`
    held_by: str = ""  # the end of `message`, if it names the resizes that hold what the pod lacks
    devices: PodDevices | None = field(default=None, compare=False)  # its input, if that was one of several choices

    @classmethod
    def refused(
        cls, grants: Grants, asked: ExclusiveRequests, refusal: RejectionError, merges: tuple[MergeStep, ...] = ()
    ) -> AdmissionResult:
        """Build the admission result of a rejected pod from its RejectionError exception."""
        return cls(
            False,
            grants,
            asked,
            refusal.reason,
            str(refusal),
            refusal.hint,
            merges=merges,
            rule=refusal.rule,
            shortage=refusal.shortage,
            failed_manager=refusal.failed_manager,
        )

    def with_held_by(self, text: str) -> AdmissionResult:
        """Return the rejection with a description of the resizes that hold what the pod lacks."""
        return replace(self, message=self.message + text, held_by=text)

    @property
    def has_room(self) -> bool:
        """Whether the pod is admitted, or will be when the agent is resumed."""
        return self.admitted or self.reason == PAUSED

    @property
    def exact(self) -> bool:
        """Whether every topology hint merge finished within its search limit.

        If a merge reached the limit, the chosen NUMA nodes are valid but may not be optimal.
        """
        return all(step.merged.exact for step in self.merges)


@dataclass(frozen=True, slots=True)
class MergeStep:
    """The inputs and result of one topology hint merge during admission, recorded for `pinfold explain`."""

    container: str  # "" if the whole pod is aligned
    providers: tuple[ProviderHints, ...]  # the hints of each provider
    merged: Merged

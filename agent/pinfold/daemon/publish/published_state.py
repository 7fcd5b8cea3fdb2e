"""Applies the agent's mode once, before any output. The published state has only the allocations that are in force.

A paused agent enforces what it has allocated, so its state is published as it is.

On a released node, every container may use all CPUs and NUMA nodes. So the outputs get a node on which nothing is allocated,
and whose pods have their sizes. Only a trial admission uses the allocations that a resume applies, from `NodeView.unfiltered`.

While the kubelet pins, the agent's allocations are a preview. The kubelet has chosen other CPUs, and a pod that does not fit
in the preview may well be pinned. So the outputs get the same, and no pod is unplaced or rejected either. Only `pinfold status`,
the status page and the explanations see more, through `NodeView.with_preview`.

Such an agent saves nothing, writes no Event and logs no decision, and `kubectl pinfold pods` shows a pod that could be pinned
as `Unknown`. It still registers with NRI, so that containers that require pinfold can start. The mode counts as a problem,
which reveals a kubelet policy that was turned on by mistake. A migration imports the kubelet's allocations, not the
preview.
"""

from dataclasses import replace

from pinfold.explain.rules.sharing_reasons import SharingReason
from pinfold.explain.rules.suspension import OBSERVING, RELEASED, share_everything, without_allocation
from pinfold.model.derived import IncrementalCache
from pinfold.model.state import PodRecord, State
from pinfold.policies.managers import Managers
from pinfold.status.node_view import NodeView


class ModeFilter:
    """Hides what is not in force. Unchanged inputs give the same objects, because the outputs compare them by identity.

    observe_only: whether the kubelet pins. That does not change while the agent runs.
    """

    def __init__(self, *, observe_only: bool) -> None:
        self._observe_only = observe_only
        self._records: IncrementalCache[str, PodRecord] = IncrementalCache()
        self._inputs: tuple[State, Managers] | None = None
        self._state: State | None = None

    def _find_suspension(self, *, is_released: bool) -> SharingReason | None:
        return OBSERVING if self._observe_only else RELEASED if is_released else None

    def filter_state(self, state: State, managers: Managers, *, is_released: bool) -> State:
        """Return the state to publish."""
        if self._find_suspension(is_released=is_released) is None:
            return state
        before = self._inputs
        if self._state is None or before is None or before[0] is not state or before[1] is not managers:
            pods = self._records.update(lambda uid: self._filter_record(state.pods[uid]), state.pods)
            self._state = replace(state, grants=share_everything(managers), pods=pods)
            self._inputs = state, managers
        return self._state

    def _filter_record(self, record: PodRecord) -> PodRecord:
        record = without_allocation(record)
        return replace(record, unplaced=None) if self._observe_only else record

    def filter_view(self, view: NodeView) -> NodeView:
        """Return the view to publish."""
        if (suspension := self._find_suspension(is_released=view.released)) is None:
            return view
        state = self.filter_state(view.state, view.managers, is_released=view.released)
        published = replace(
            view, state=state, unfiltered=view, suspension=suspension, misaligned={}, widened={}, missing_memory={}
        )
        if not self._observe_only:
            return published
        preview = replace(published, suspension=RELEASED) if view.released else view
        return replace(published, rejected={}, waiting=None, unfiltered=preview)

"""Keeps the allocations of an observe-only agent out of everything that it publishes.

While the kubelet pins, the agent's allocations are a preview. The kubelet has chosen other CPUs, and a pod that does not fit
in the preview may well be pinned. So the outputs get a node on which pinfold has allocated nothing and has marked no pod.
Only a reader that asks for `NodeView.with_preview` sees more.

The agent saves nothing, writes no Event and logs no decision, and `kubectl pinfold pods` shows a pod that could be pinned
as `Unknown`. It still registers with NRI, so that containers that require pinfold can start. The mode counts as a problem,
which reveals a kubelet policy that was turned on by mistake. A migration imports the kubelet's allocations, not the
preview.
"""

from __future__ import annotations

from dataclasses import replace

from pinfold.model.derived import IncrementalCache
from pinfold.model.state import FirstGrant, PodRecord, State
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.status.node_view import NodeView


class PreviewFilter:
    """Removes the preview. Unchanged inputs give the same objects, because the outputs compare them by identity."""

    def __init__(self) -> None:
        self._records: IncrementalCache[str, PodRecord] = IncrementalCache()
        self._inputs: tuple[State, Managers] | None = None
        self._state: State | None = None

    def filter_state(self, state: State, managers: Managers) -> State:
        """Return the state with its pods and their sizes, but without allocations."""
        before = self._inputs
        if self._state is None or before is None or before[0] is not state or before[1] is not managers:
            pods = self._records.update(lambda uid: _without_allocation(state.pods[uid]), state.pods)
            self._state = replace(state, grants=fresh(managers), pods=pods)
            self._inputs = state, managers
        return self._state

    def filter_view(self, view: NodeView) -> NodeView:
        """Return the view to publish, which has the given one as its preview."""
        state = self.filter_state(view.state, view.managers)
        return replace(view, state=state, rejected={}, waiting=None, misaligned={}, widened={}, preview=view)


def _without_allocation(record: PodRecord) -> PodRecord:
    return replace(record, first=FirstGrant(), affinities={}, unplaced=None, degraded=None, obligations=frozenset())

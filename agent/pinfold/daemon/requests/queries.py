"""Handlers for the control requests that change nothing. They run in the client's thread, and read the published view."""

import os
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from pinfold import __version__
from pinfold.daemon.control.client import REFRESH
from pinfold.daemon.control.server import Caller
from pinfold.daemon.decide.state import Snapshot
from pinfold.daemon.features import Features
from pinfold.daemon.inbox import Inbox, RequestCancelledError
from pinfold.daemon.loop_io import LoopInputs, LoopOutputs
from pinfold.daemon.observe.interference import InterferenceMeter
from pinfold.daemon.pins.confined_units import FOR_STATUS_SECONDS
from pinfold.daemon.requests.changes import find_admitted_pod
from pinfold.model.status_keys import HostIsolationEntry, Status
from pinfold.pods.formats.pod_names import full_names
from pinfold.status.node_view import NodeView
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.process.query_work import taking_turns, working_for
lazy from pinfold.explain.display.explanation import Explanation, explain_each
lazy from pinfold.explain.snapshot_encoding import encode_snapshot
lazy from pinfold.pods.formats.workloads.pod_templates import PodTemplate, decode_templates

QUERIES = frozenset({"status", "explain", "snapshot", "interference"})
_REFRESH_SECONDS = 10.0  # if the loop is busy for longer, the answer is from the last view


@dataclass(slots=True)
class ControlQueries:
    """The handlers of QUERIES. Thread-safe."""

    inbox: Inbox
    inputs: LoopInputs
    outputs: LoopOutputs
    get_snapshot: Callable[[], Snapshot]
    meter: InterferenceMeter
    started_seconds: float = field(default_factory=time.time)
    _calls: BoundedCalls = field(default_factory=BoundedCalls)
    _refreshing: threading.Lock = field(default_factory=threading.Lock)
    # One query of each kind at a time, because every busy thread takes a share of the interpreter from the loop and the gate.
    _turns: Mapping[str, threading.Lock] = field(
        default_factory=lambda: {kind: threading.Lock() for kind in ("status", "snapshot", "manifest", "pod")}
    )

    def call(self, method: str, params: Mapping[str, Any], caller: Caller) -> Mapping[str, Any]:
        """Handle one query and return its response. Any AgentError is sent to the client unchanged."""
        with working_for(caller.is_gone):
            return self._answer(method, params, caller)

    def _answer(self, method: str, params: Mapping[str, Any], caller: Caller) -> Mapping[str, Any]:
        if method == "interference":
            return self._get_interference_inputs(str(params.get("pod")))
        is_new_pod = method == "snapshot" or "manifest" in params or "files" in params
        # read before the refresh, so that the view lists the problem of each part that is not isolated
        isolation, parts = None, Features()
        if method == "status" and self.outputs.host is not None:
            isolation = parts.call("host isolation", "status", self.outputs.host.status)
        if params.get("cached") is not True:
            request = {"pins": not is_new_pod, "explain": method == "explain"}
            self._refresh(FOR_STATUS_SECONDS if method == "status" else 0.0, caller, request)
        view = self.outputs.publisher.snapshots.read()[1].with_preview
        if method == "status":
            if failures := [problem for problem in parts.problems() if problem not in view.problems]:
                view = replace(view, problems=(*view.problems, *failures))
            with taking_turns(self._turns["status"]):
                return self._build_status(view, isolation)
        if method == "snapshot":
            node = view.take_snapshot()
            with taking_turns(self._turns["snapshot"]):
                snapshot = encode_snapshot(node)
            return {"version": __version__, "snapshot": snapshot, "hasQueues": node.queues is not None}
        with taking_turns(self._turns["manifest" if is_new_pod else "pod"]):
            found = _explain_manifest(view, params) if is_new_pod else [_explain_pod(view, params)]
        return {"pods": [each.encode_all_forms() for each in found]}

    def _refresh(self, max_unit_age_seconds: float, caller: Caller, request: Mapping[str, bool]) -> None:
        """Let the loop publish what changes without notice: the host's units, and the processes of pinned services."""
        deadline = time.monotonic() + _REFRESH_SECONDS
        if not all(each.ok for each in self.outputs.health_checks.liveness_results().values()):
            return
        # One refresh at a time, so that a container's start waits behind at most one.
        if not self._refreshing.acquire(timeout=_REFRESH_SECONDS):
            return
        try:
            if self.inputs.units is not None:
                self.inputs.units.read(self._calls, max_unit_age_seconds)
            self.inbox.submit_and_wait(REFRESH, request, replace(caller, start_by=deadline), wait_until=deadline)
        except RequestCancelledError:
            pass
        finally:
            self._refreshing.release()

    def _build_status(self, view: NodeView, isolation: HostIsolationEntry | None) -> Status:
        status = view.with_failed_checks(self.outputs.health_checks.problems()).status(
            interference=self.meter.interference
        )
        del status["drift"]
        if isolation is not None:
            status["hostIsolation"] = isolation
        if self.inputs.gate is not None:
            status["nri"] = self.inputs.gate.describe_runtime()
        status["agent"] = {
            "pid": os.getpid(),
            "startedSeconds": self.started_seconds,
            "page": self.outputs.page,
            "observeOnly": self.outputs.publisher.observe_only,
        }
        return status

    def _get_interference_inputs(self, pod_name: str) -> Mapping[str, Any]:
        target = self.get_snapshot().enforcement_target
        verification = self.outputs.publisher.snapshots.read()[1].verification
        isolation = self.outputs.host.status() if self.outputs.host is not None else None
        site = self.meter.interference_diagnosis_inputs(target, verification, pod_name)
        return {**site, "isolated": list(isolation["parts"]) if isolation else []}


def _explain_manifest(view: NodeView, params: Mapping[str, Any]) -> list[Explanation]:
    """Explain the pods of one `manifest`, or of `files`, which are pairs of a name and a text.

    This competes with the loop for the interpreter, so `pinfold explain` avoids it.
    """
    templates: list[PodTemplate] = []
    for name, text in params.get("files") or [(params.get("file", "manifest"), params.get("manifest", ""))]:
        data = str(text).encode(errors="surrogatepass")  # lone surrogates are reported as invalid UTF-8
        templates += decode_templates(
            data, str(name), gates=view.managers.gates, queue_label=view.queue_label
        ).templates
    return list(explain_each(view.take_snapshot(), templates))


def _explain_pod(view: NodeView, params: Mapping[str, Any]) -> Explanation:
    """Explain an admitted or rejected pod. Raises UnknownPodError."""
    name = str(params.get("pod", ""))
    rejected = [view.rejected[each].pod for each in full_names(name) if each in view.rejected]
    return view.explain(
        rejected[0] if rejected else find_admitted_pod(view.state, view.rejected, name, lambda: view.problems).pod
    )

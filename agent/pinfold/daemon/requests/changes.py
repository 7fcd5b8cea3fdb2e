"""Handlers for the control requests that change something. They run in the reconcile loop; the others are in `queries`."""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

from pinfold.checkpoints.mode import Mode
from pinfold.checkpoints.repair.output import encode_steps
from pinfold.checkpoints.store import StateWriteError
from pinfold.daemon.control.client import (
    FINISHED,
    PREPARE,
    REFRESH,
    ExecFinished,
    ExecGrant,
    ExecRequest,
    PinRejectedError,
)
from pinfold.daemon.control.server import ControlRequestError
from pinfold.daemon.decide.desired import DesiredSettings
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.host_isolation import HostIsolation, HostRestoreResult
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Features, Query
from pinfold.daemon.node_status import NodeStatus
from pinfold.daemon.pins.confined_units import UnitAvoidance
from pinfold.daemon.pins.exec_kills import ExecKillWatch
from pinfold.daemon.pins.host_workloads import (
    PinWatch,
    confirm_pod_pinned,
    describe_memory_destination,
    manifest_directory,
    prepare_memory_limit,
    require_workload_slices,
)
from pinfold.enforcement.processes import Process
from pinfold.enforcement.rules.write_plan import RECLAIM_IN_PROGRESS, Pin
from pinfold.errors import AgentError, BadInputError
from pinfold.model.cgroup_names import ContainerCgroup, QOSCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import MEMORY, Container, ContainerKind, Pod
from pinfold.model.problems import Problem, explain_missing_pod
from pinfold.model.state import PodRecord, ResizeState, State
from pinfold.model.text.verdicts import format_cause
from pinfold.pods.desired import DesiredPod
from pinfold.pods.device_locality import locate_device
from pinfold.pods.formats.pod_names import full_names, similar_pod
from pinfold.policies.eligibility import has_slice
from pinfold.policies.host_units.conflicts import Confinement
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.reconcile.handler_errors import contain_errors
from pinfold.reconcile.handlers import ask
from pinfold.reconcile.observation import RejectedPod
from pinfold.reconcile.steps.reconciliation import Handlers
from pinfold.status.node_view import NodeView
from pinfold.support.log import log_event
from pinfold.support.servers.health import HealthChecks
lazy from pinfold.pins.inhibitor_links import inhibitor_path
lazy from pinfold.pods.formats.manifests import decode_manifests

_MIN_EXEC_BYTES = 64 << 10  # a new program needs more for its page tables and its stack
_MATCH_VERSIONS = "use the same pinfold version for the agent and the command"
_log = logging.getLogger("pinfold")


class UnknownPodError(BadInputError):
    """No admitted pod has the requested name."""

    hint = "see `pinfold status` for the admitted and the rejected pods"


class RejectedPodError(AgentError):
    """A request concerns a rejected pod. The loop raises this, and the client's thread searches for the hint."""

    def __init__(self, name: str, view: NodeView, describe: Callable[[RejectedPod], AgentError]) -> None:
        super().__init__(f"pod {name} was rejected")
        self._name = name
        self._view = view
        self._describe = describe

    def with_advice(self) -> AgentError:
        """Return the error for the client."""
        return self._describe(self._view.advised_rejections[self._name])


class ReconcileCallback(Protocol):
    """A callback that runs one iteration of the reconcile loop."""

    def __call__(self, *, resync: bool = False) -> None: ...


@dataclass(slots=True)
class ControlMethods:
    """The handlers of the requests that arrive on the agent's control socket."""

    state_manager: StateManager
    desired: DesiredSettings
    enforcement: Enforcement
    health_checks: HealthChecks
    status: NodeStatus
    features: Features
    reconcile: ReconcileCallback
    stop: Callable[[], None]  # stops the agent, like SIGTERM
    host: HostIsolation | None

    @property
    def pins(self) -> PinWatch:
        return next(feature for feature in self.features.all if isinstance(feature, PinWatch))

    def list_units(self) -> Sequence[Confinement]:
        """Return the host's units that have chosen their CPUs."""
        self.features.before_allocation()
        return next((each.get_units() for each in self.features.all if isinstance(each, UnitAvoidance)), ())

    def call(self, method: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """Handle one control request and return its response. Any AgentError is sent to the client unchanged."""
        match method:
            case _ if method == REFRESH:
                query = Query(shows_running_pods=bool(params.get("pins")), explains=bool(params.get("explain")))
                if self.features.refresh(query):
                    self.reconcile()
                return {}
            case "reload":
                self._reload_config()
                return self.desired.describe_reload()
            case "repair":
                return self._repair_state(
                    str(params.get("directory", "")),
                    apply=_parse_bool_param(method, params, "apply", is_required=False),
                )
            case "pause":
                self._set_paused(paused=_parse_bool_param(method, params, "on"))
                return {}
            case "release":
                return self._release_node(apply=_parse_bool_param(method, params, "apply", is_required=False))
            case "stop":
                self.stop()
                return {}
            case "look":
                self.reconcile(resync=True)
                return {}
            case "manifests":
                return {"directory": str(manifest_directory(self.state_manager.rules.options.manifests))}
            case "pin-slice":
                return self._describe_slice(params)
            case "pin-memory":
                return {"reclaiming": not self._prepare_memory_limit(params)}
            case "pin-nodes":
                given = _parse_given_resources(method, params)
                return describe_memory_destination(str(params.get("manifest", "")), self.state_manager, given)
            case "pin-confirm":
                found = decode_manifests(str(params.get("manifest", "")).encode(errors="surrogatepass"), "manifest")
                if found.problems:
                    raise found.problems[0]
                given = _parse_given_resources(method, params)
                with self.pins.serving_command(found.pods, given):
                    return {"reclaiming": not self._confirm_pin(found.pods, given)}
            case _ if method == PREPARE:
                return self._prepare_exec(ExecRequest.decode(params)).encode()
            case _ if method == FINISHED:
                self._finish_exec(ExecFinished.decode(params))
                return {}
        raise BadInputError(f"unknown method {method[:40]!r}", hint=_MATCH_VERSIONS)

    def _reload_config(self) -> None:
        self.desired.reload()
        self.reconcile()
        if self.desired.has_pending_rules:
            raise self.desired.build_pending_error()

    # --- pause and release ---

    def _set_paused(self, *, paused: bool) -> None:
        if paused:
            self.desired.pause()
        else:
            self.desired.resume()
        self._apply_mode("paused" if paused else "resumed")

    def _apply_mode(self, log_message: str, **log_fields: object) -> None:
        """Apply the desired mode (running, paused or released) now, and log the change.

        Raises ChangePendingError if the mode cannot be applied yet. The reconcile loop then retries.
        """
        self.reconcile(resync=True)
        log_event(_log, logging.WARNING, log_message, **log_fields, pending=self.desired.is_mode_pending or None)
        if self.desired.is_mode_pending:
            raise self.desired.build_pending_error()

    def _release_node(self, *, apply: bool) -> Mapping[str, Any]:
        """Handle `pinfold release`, and return the cgroup writes that unpin all containers.

        apply: switch to released mode and perform the writes. If False, only plan them.
        """
        pins = self.enforcement.plan_writes(replace(self.state_manager.snapshot.enforcement_target, released=True))
        changes = [encode_cgroup_write(pin, self.state_manager.state.pods) for pin in pins]
        host = self.host.plan_restore() if self.host is not None else HostRestoreResult([], {})
        if not apply:
            return host.merge_into_response({"applied": False, "changes": changes, "failed": {}})
        self.desired.release()
        self._apply_mode("released: every container may use every CPU", writes=len(pins))
        failed = self.enforcement.apply(self.state_manager.snapshot.enforcement_target).faults
        shown = {str(key): str(error) for key, error in failed.items()}
        if self.host is not None:
            shown |= self.host.restore_host_settings()
        return host.merge_into_response({"applied": True, "changes": changes, "failed": shown})

    def _repair_state(self, directory: str, *, apply: bool) -> Mapping[str, Any]:
        """Plan or apply a state repair.

        If `directory` is not this agent's state directory, nothing is repaired and `steps` is None in the response.
        """
        own = self.state_manager.directory.resolve()
        if Path(directory) != own:
            return {"directory": str(own), "steps": None}
        self.reconcile(resync=True)  # the plan depends on which containers have started
        self.features.before_allocation()
        abandoned = self._find_abandoned_pins()
        if not apply:
            return {"directory": str(own), "steps": encode_steps(self.state_manager.plan_repair(abandoned))}
        if self.desired.has_pending_rules:  # with outdated rules, a repair could allocate an offline or reserved CPU
            raise AgentError(
                f"cannot repair the state until {self.desired.pending_description} is applied",
                hint="fix the problems that `pinfold status` lists, then repeat the command",
            )
        try:
            plan = self.state_manager.apply_repair(abandoned)
        except StateWriteError as error:
            hint = (
                "fix the error above, then repeat the command if `pinfold checkpoint repair --plan` still lists steps"
            )
            raise AgentError(str(error), hint=hint) from error
        self.reconcile(resync=True)
        return {"directory": str(own), "steps": encode_steps(plan)}

    # --- pin ---

    def _describe_slice(self, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the slice of a pin, and what `pinfold pin` needs for its checks. `uid` may be empty."""
        if not isinstance(uid := params.get("uid"), str):
            raise ControlRequestError("pin-slice requires uid", hint=_MATCH_VERSIONS)
        if self.desired.find_stall() is not None:
            self.reconcile()  # the cause may be gone
        if (stall := self.desired.find_stall()) is not None:  # the preview would blame the pin
            raise stall.with_traceback(None)
        units = self.list_units() if uid else ()
        return {
            "slice": require_workload_slices(self.enforcement).slice_path(uid).name,
            "abandoned": list(self._find_abandoned_pins()) if uid else [],
            "queueLabel": self.state_manager.rules.options.queue_label,
            "hasAccountant": self.state_manager.rules.options.has_accountant,
            "affinities": self.host.list_remembered_affinities() if self.host is not None else {},
            "units": [[each.cgroup, each.setting, str(each.cpus)] for each in units],
            "isolatedCpus": str(self.host.isolated_cpus) if self.host is not None else "",
            "hold": str(inhibitor_path(self.state_manager.directory, uid)),
        }

    def _prepare_memory_limit(self, params: Mapping[str, Any]) -> bool:
        limit_bytes = params.get("bytes")
        if not isinstance(limit_bytes, int) or limit_bytes <= 0:
            raise BadInputError("pin-memory: `bytes` must be a positive integer", hint="run `pinfold pin`")
        return prepare_memory_limit(str(params.get("pod", "")), limit_bytes, self.enforcement)

    def _verify_host_workloads(self) -> None:
        if self.pins.refresh(Query()):
            self.reconcile()

    def _find_abandoned_pins(self) -> Sequence[str]:
        """Return the UIDs of the pins that have no unit at this moment."""
        self._verify_host_workloads()
        with self.pins.without_grace_period():
            return self.pins.abandoned()

    def _confirm_pin(self, pods: Sequence[DesiredPod], given: Sequence[str]) -> bool:
        """Apply a manifest that `pinfold pin` has just written. Raises AgentError if it does not take effect.

        Returns False if the request must be repeated, because the kernel is still reclaiming memory, a separate accountant
        has not answered, or evicted pods are still stopping.
        """
        require_workload_slices(self.enforcement).reset_backoff()
        self.reconcile(resync=True)
        self._verify_host_workloads()  # a write may have enabled a controller whose values could not be read before
        if self.enforcement.needs_apply(self.state_manager.snapshot.enforcement_target):
            self.reconcile()  # a resize has just completed, and its old memory limit had kept pods from being confined
        for each in pods:
            record = self.state_manager.state.pods.get(each.pod.uid)
            if (record is not None and record.resize.error == RECLAIM_IN_PROGRESS) or self._is_undecided(each.pod):
                return False
            if (name := each.pod.namespaced_name) in self.state_manager.rejected:
                raise RejectedPodError(name, self.status.build_view(), _describe_rejected_pin)
            confirm_pod_pinned(
                locate_device(each, self.state_manager.rules.options.root).pod,
                self.state_manager,
                self.enforcement,
                [*self.health_checks.problems(), *self.status.list_problems()],
                given,
            )
            self._wait_for_host(each.pod)
        return True

    def _wait_for_host(self, pod: Pod) -> None:
        """Wait briefly until host isolation has handled the pod's exclusive CPUs."""
        if self.host is not None:
            self.features.call("host isolation", "update", self.host.update, self.state_manager.snapshot)
            self.host.wait_until_applied(self.state_manager.state.grants.cpu.held_by(pod.uid))

    def _is_undecided(self, pod: Pod) -> bool:
        """Return whether an admission handler has yet to give its final answer about a pod or its resize."""
        manager = self.state_manager
        rejection = manager.rejected.get(pod.namespaced_name)
        if rejection is None:
            record = manager.state.pods.get(pod.uid)
            return record is not None and record.resize.state is ResizeState.PENDING and manager.mode is Mode.RUNNING

        def is_provisional(handlers: Handlers) -> bool:
            return bool(ask(handlers, lambda handler: handler.is_provisional(manager.state, rejection)))

        return contain_errors(self.features.handlers, is_provisional)[0]

    # --- exec ---

    def _prepare_exec(self, request: ExecRequest) -> ExecGrant:
        """Create the cgroup for a `pinfold exec` command, with the container's allocation applied.

        Init containers that precede this container are treated as terminated.
        """
        name, container = request.pod, request.container
        process = Process(request.pid, request.started) if request.pid else None
        if self.state_manager.frozen is not None:
            raise self.state_manager.frozen.with_traceback(None)
        if self.enforcement.exec_cgroups is None:
            raise BadInputError(
                "cannot run the command in a cgroup: enforcement.backend is none",
                hint="set enforcement.backend to cgroup and restart the agent",
            )
        rejected = self.state_manager.rejected
        try:
            pod = find_admitted_pod(self.state_manager.state, rejected, name, self.status.list_problems).pod
        except UnknownPodError:
            for full_name in full_names(name):
                if full_name in rejected:
                    raise RejectedPodError(full_name, self.status.build_view(), _describe_rejected_pod) from None
            raise
        for eviction in self.status.build_view().evictions:
            if eviction.uid == pod.uid and eviction.is_in_progress(self.state_manager.state):
                raise UnknownPodError(f"pod {eviction}", hint="run the command again when the pod is admitted")
        if self.enforcement.slices is not None and is_host_workload(pod.uid):
            raise BadInputError(
                f"pod {pod.namespaced_name} is managed by `pinfold pin`",
                hint=f"use `systemd-run --scope --slice={self.enforcement.slices.slice_path(pod.uid).name} COMMAND`",
            )
        apps = [app.name for app in pod.containers if app.kind is ContainerKind.APP]
        if not container and len(apps) == 1:
            container = apps[0]
        found = next((each for each in pod.containers if each.name == container), None)
        if found is None:
            known = ", ".join(each.name for each in pod.containers)
            fault = f"no container {container!r}" if container else "several containers: name one before --"
            raise UnknownPodError(f"pod {pod.namespaced_name} has {fault}", hint=f"available containers: {known}")
        _require_usable_memory_limit(pod, found)
        self.state_manager.record_container_start(pod.uid, container)
        state = self.state_manager.state
        target = self.state_manager.snapshot.enforcement_target
        wanted, groups = self.enforcement.own.prepare_exec_cgroup(
            target, self.enforcement.get_intents(target), ContainerCgroup(pod.uid, container), process
        )
        self._wait_for_host(pod)
        log_event(_log, logging.INFO, "exec", pod=pod.namespaced_name, container=container, cpus=wanted.cpus)
        return ExecGrant(
            pod.uid,
            container,
            groups,
            cpus=str(wanted.cpus or ""),
            mems=str(CPUSet(wanted.mems or 0)),
            exclusive=has_slice(state.grants.cpu, pod, found),
            must_report=found.kind is ContainerKind.INIT,
        )

    def _finish_exec(self, request: ExecFinished) -> None:
        how = f"exit code {request.exit_code}" if request.signal is None else f"signal {request.signal}"
        record = self.state_manager.state.pods.get(request.uid)
        name = record.pod.namespaced_name if record is not None else request.uid
        log_event(_log, logging.INFO, "exec finished", pod=name, container=request.container, how=how)
        if self.enforcement.exec_cgroups is not None:
            self._count_oom_kills()
            if self.enforcement.exec_cgroups.remove(ContainerCgroup(request.uid, request.container)):
                self._count_oom_kills()  # on cgroup v1, the next command's counter starts at zero

    def _count_oom_kills(self) -> None:
        for feature in self.features.all:
            if isinstance(feature, ExecKillWatch):
                self.features.call(
                    feature.name, "sample", feature.sample, self.state_manager.snapshot, time.monotonic()
                )


def _require_usable_memory_limit(pod: Pod, container: Container) -> None:
    """Raise AgentError for a limit such as `512m`, with which the kernel would fail without naming the cause."""
    for resources in filter(None, (container.resources, pod.resources)):
        limit = resources.limits.get(MEMORY)
        if limit and limit.value() < _MIN_EXEC_BYTES:
            raise AgentError(
                f"pod {pod.namespaced_name}: a limit of {limit} is too little memory to run any process",
                hint="use the suffix Mi or Gi in the pod's manifest",
            )


def find_admitted_pod(
    state: State,
    rejected: Mapping[str, RejectedPod],
    name: str,
    get_problems: Callable[[], Sequence[Problem]] = lambda: (),
) -> PodRecord:
    """Return the admitted pod with this [NAMESPACE/]NAME. Raises UnknownPodError."""
    here = {record.pod.namespaced_name: record for record in state.pods.values()}
    for full in full_names(name):
        if full in here:
            return here[full]
        if full in rejected:
            raise _describe_rejected_pod(rejected[full])
    full = full_names(name)[-1]
    causes = explain_missing_pod(get_problems(), full_names(name))
    raise UnknownPodError(
        f"pod {full} not found on this node{causes}", hint=similar_pod(full, (*here, *rejected)) or None
    )


def _describe_rejected_pod(rejection: RejectedPod) -> UnknownPodError:
    why = f"{rejection.reason}: {format_cause(rejection.message)}"
    return UnknownPodError(f"pod {rejection.pod.namespaced_name} was rejected: {why}", hint=rejection.hint)


def _describe_rejected_pin(rejection: RejectedPod) -> PinRejectedError:
    message = f"pod {rejection.pod.namespaced_name} was rejected: {format_cause(rejection.message)}"
    return PinRejectedError(message, hint=rejection.hint or None)


def _parse_bool_param(method: str, params: Mapping[str, Any], name: str, *, is_required: bool = True) -> bool:
    """Return a boolean parameter; False for an optional one that is absent. Raises ControlRequestError."""
    value = params.get(name, None if is_required else False)
    if not isinstance(value, bool):
        given = repr(value)[:40] if name in params else "nothing"
        raise ControlRequestError(f"{method} requires {name} to be true or false, not {given}")
    return value


def _parse_given_resources(method: str, params: Mapping[str, Any]) -> Sequence[str]:
    """Return the resources that `pinfold pin` was given. Raises ControlRequestError."""
    given = params.get("given")
    if not isinstance(given, list):
        raise ControlRequestError(f"{method} requires given to be a list of resources, not {repr(given)[:40]}")
    return given


def encode_cgroup_write(write: Pin, pods: Mapping[str, PodRecord]) -> Mapping[str, Any]:
    """Encode one planned cgroup write for the response to `pinfold release`."""
    wanted = write.settings
    values = {
        "cpus": None if wanted.cpus is None else str(wanted.cpus),
        "mems": None if wanted.mems is None else str(CPUSet(wanted.mems)),
        "quotaMicroseconds": wanted.quota_us,
        "shares": wanted.shares,
        "memoryBytes": wanted.memory_bytes,
    }
    settings = {name: value for name, value in values.items() if value is not None}
    record = None if isinstance(write.key, QOSCgroup) else pods.get(write.key.pod)
    pod = "" if record is None else record.pod.namespaced_name
    return {"cgroup": str(write.key), "pod": pod, "settings": settings}

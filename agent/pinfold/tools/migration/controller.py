"""Watches the kubelet, and imports or exports the allocations when it restarts with other policies."""

import logging
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from typing import Any
from urllib.parse import quote

from pinfold.checkpoints.direct_access import lock_state, read_state
from pinfold.checkpoints.formats.kubelet.handover import ALLOCATED_FILE
from pinfold.checkpoints.repair.apply import plan_safe_steps
from pinfold.checkpoints.store import NAME, StateStore
from pinfold.config.kubelet.locate import Kubelet, locate_kubelet
from pinfold.config.kubelet.start import KubeletCommandLine
from pinfold.config.resolve.kubelet.policy import detect_kubelet_policy
from pinfold.config.resolve.sources import node_name, resolve_apiserver_connection
from pinfold.config.schema import Config
from pinfold.daemon.control.client import AgentNotRunningError, ControlClient, ControlSocketError
from pinfold.daemon.decide.rules import build_local_rules, read_machine
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.startup.kubelet_devices import kubelet_topology, migration_warnings
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.objects import decode_json
from pinfold.support.kube.paged_list import MAX_LIST, Object, list_items
from pinfold.support.log import log_event
from pinfold.tools.doctor.kubelet_dependents import warn_about_dependent_programs
from pinfold.tools.migration.exporting import (
    Report,
    check_kubelet_settings,
    compute_rollback_kubelet_settings,
    export_state_to_kubelet,
)
from pinfold.tools.migration.importing import (
    list_import_notes,
    read_kubelet_state,
    replace_kubelet_checkpoints,
    save_imported_state,
)
from pinfold.tools.migration.rollback import with_cpu_policy_in_force
from pinfold.tools.migration.settings import (
    find_missing_kubelet_settings,
    format_settings_inline,
)
from pinfold.tools.migration.timing import MigrationStep, StaticPolicyFlags, decide_migration

_log = logging.getLogger("pinfold")
# seconds between readiness checks of a running kubelet: after a success, and after a failure
_CHECK_SECONDS, _RETRY_SECONDS = 300.0, 10.0
_AGENT_EXIT_SECONDS = 30.0
_OFF = StaticPolicyFlags(cpu=False, memory=False)


class MigrationError(AgentError):
    """The node cannot be migrated with its current configuration."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Information about the node from the API server."""

    kubelet_version: str
    pod_level_pods: bool  # whether any pod on the node has pod-level resources


def _log_step(text: str) -> None:
    log_event(_log, logging.INFO, text)


class MigrationController:
    """Watches the node's kubelet, and migrates the allocations when its policies change.

    fetch_node_info: queries the API server; may raise AgentError.
    clock: returns monotonic time in seconds.
    report: receives the steps and warnings of an export.
    """

    def __init__(
        self,
        config: Config,
        fetch_node_info: Callable[[], NodeInfo],
        clock: Callable[[], float] = time.monotonic,
        report: Report = _log_step,
    ) -> None:
        self._config = config
        self._fetch_node_info = fetch_node_info
        self._clock = clock
        self._report = report
        self._node_info: NodeInfo | None = None
        self._command_line: KubeletCommandLine | None = None  # from the last poll that found the kubelet running
        self._topology_policy = ""  # of the last kubelet process that has run with its configured policies
        self._policy_origin: KubeletCommandLine | None = None  # that process, while it runs
        self._next_check = -inf
        self._file_versions: list[tuple[int, int]] = []
        self._is_ready = False
        self._logged = ""

    def poll(self) -> bool:
        """Migrate the node if the kubelet's policies have changed.

        Return whether the node is ready for a migration, and log the reason.
        """
        try:
            kubelet = locate_kubelet(self._config, previous_command_line=self._command_line)
            self._remember_topology_policy(kubelet)
            kubelet = replace(kubelet, last_topology_policy=self._topology_policy)
            if not kubelet.is_running:
                self._import_or_export_state(kubelet, *_read_kubelet_policies(kubelet))
            elif kubelet.start != self._command_line or self._clock() >= self._next_check:
                self._command_line, self._next_check = kubelet.start, self._clock() + _RETRY_SECONDS
                self._check_migration_readiness(kubelet, self._get_node_info())
                self._next_check = self._clock() + _CHECK_SECONDS
            elif self._node_info is not None and self._read_file_versions(kubelet) != self._file_versions:
                self._check_migration_readiness(kubelet, self._node_info)  # the safe settings depend on the pods
        except (AgentError, OSError) as error:
            self._is_ready, self._next_check = False, min(self._next_check, self._clock() + _RETRY_SECONDS)
            self._log_if_changed(logging.ERROR, f"cannot migrate: {error}", getattr(error, "hint", ""))
        return self._is_ready

    def _remember_topology_policy(self, kubelet: Kubelet) -> None:
        """Read the policy once for each process, because the config file changes before the kubelet restarts.

        A kubelet whose checkpoints have other policies than its config has not read that config, or is about to exit.
        """
        if not kubelet.is_running:
            self._policy_origin = None
        elif kubelet.start != self._policy_origin:
            with suppress(MigrationError):  # the readiness check reports it
                checkpoint_policies, configured_policies = _read_kubelet_policies(kubelet)
                if checkpoint_policies == configured_policies:
                    self._topology_policy, self._policy_origin = kubelet_topology(kubelet)[0], kubelet.start

    def _read_file_versions(self, kubelet: Kubelet) -> list[tuple[int, int]]:
        """Return a value that changes whenever the agent or the kubelet saves a change of the pods."""
        versions = []
        for path in (Path(self._config.state.directory, NAME), kubelet.directory / ALLOCATED_FILE):
            with suppress(FileNotFoundError):
                status = path.stat()
                versions.append((status.st_ino, status.st_mtime_ns))
        return versions

    def _check_migration_readiness(self, kubelet: Kubelet, facts: NodeInfo) -> None:
        """Check that the node can be migrated, and log the administrator's next step.

        Raises AgentError if a migration would change how the node behaves.
        """
        config, self._file_versions = self._config, self._read_file_versions(kubelet)
        checkpoint_policies, configured_policies = _read_kubelet_policies(kubelet)
        if any(checkpoint_policies):
            _check_import_preconditions(config, kubelet, facts)
            text = f"ready to import: restart the kubelet with {_OFF}, and without cpuManagerPolicyOptions"
            devices = migration_warnings(config, kubelet, read_machine(config))
            text = "; ".join((text, *devices, *warn_about_dependent_programs(Path(config.node.root, "proc"))))
        else:
            text = f"pinfold manages this node; {_describe_rollback(config, kubelet, facts.kubelet_version)}"
        self._log_if_changed(
            logging.INFO,
            text
            if checkpoint_policies == configured_policies
            else f"waiting for the kubelet to restart with {configured_policies}",
        )
        self._is_ready = True

    def _import_or_export_state(
        self, kubelet: Kubelet, checkpoint_policies: StaticPolicyFlags, configured_policies: StaticPolicyFlags
    ) -> None:
        config = self._config
        own = _read_own_policies(config)
        step = decide_migration(checkpoint_policies, configured_policies, own)
        if step is MigrationStep.UNSUPPORTED:
            raise MigrationError(
                f"the kubelet is configured with {configured_policies}, "
                f"but its state files were written with {checkpoint_policies}",
                hint=f"to import, set {_OFF}; to roll back, set {own}; or undo the change",
            )
        if step is MigrationStep.IMPORT:
            rules, theirs = build_local_rules(config, None), read_kubelet_state(config, kubelet.directory)
            with self._stop_agent_and_lock_state() as store:
                save_imported_state(store, rules, theirs, overwrite=True)
                replace_kubelet_checkpoints(Path(config.state.directory), kubelet.directory, theirs.files)
            for note in list_import_notes(theirs.imported, rules.managers):
                log_event(_log, logging.WARNING, note)
            self._log_if_changed(logging.INFO, "imported the kubelet's allocations; the kubelet can start")
        elif step is MigrationStep.EXPORT:
            version = self._get_node_info().kubelet_version
            # Check before the agent is stopped too: nothing would restart it while the kubelet is down.
            check_kubelet_settings(config, read_state(Path(config.state.directory)), kubelet, version)
            with self._stop_agent_and_lock_state():
                export_state_to_kubelet(config, kubelet, version, self._report)
            self._log_if_changed(logging.INFO, "exported pinfold's allocations; the kubelet can start")

    def _stop_agent_and_lock_state(self) -> StateStore:
        """Stop the agent and lock its state directory. The kubelet restarts the agent later."""
        with suppress(AgentNotRunningError, ControlSocketError):  # the agent may exit before it responds
            ControlClient(Path(self._config.control.socket), any_version=True).call("stop", {})
        return lock_state(Path(self._config.state.directory), _AGENT_EXIT_SECONDS)

    def _get_node_info(self) -> NodeInfo:
        try:
            self._node_info = self._fetch_node_info()
        except AgentError:
            # fall back to the cached values, because the API server may be down while this kubelet is stopped
            if self._node_info is None:
                raise
        return self._node_info

    def _log_if_changed(self, level: int, text: str, hint: str = "") -> None:
        if text != self._logged:
            self._logged = text
            log_event(_log, level, text, hint=hint or None)


def _describe_rollback(config: Config, kubelet: Kubelet, version: str) -> str:
    obstacles: list[str] = []
    needed = compute_rollback_kubelet_settings(config, kubelet, version, obstacles.append)
    if obstacles:
        return f"do not roll back now: {'; '.join(obstacles)}"
    return "; ".join(
        (f"to roll back, restart the kubelet with {format_settings_inline(needed.values)}", *needed.warnings)
    )


def _read_own_policies(config: Config) -> StaticPolicyFlags:
    with suppress(AgentError):  # there may be no state before an import
        config = with_cpu_policy_in_force(config, read_state(Path(config.state.directory)))
    return _detect_static_policies(config.model_dump())


def _read_kubelet_policies(kubelet: Kubelet) -> tuple[StaticPolicyFlags, StaticPolicyFlags]:
    """Return the policies in the kubelet's checkpoints, and the policies configured for its next start.

    Raises MigrationError if either is unknown.
    """
    if kubelet.start is None or kubelet.settings is None:
        raise MigrationError(
            f"the kubelet's settings were not found: {kubelet.problem or 'no kubelet process or systemd unit exists'}",
            hint="drain the node and change the kubelet's policies instead (see `pinfold docs migration`)",
        )
    active, configured = detect_kubelet_policy(kubelet).active, kubelet.settings.values
    if kubelet.is_running and not any(active.values()):
        raise MigrationError(
            f"{kubelet.directory} has no state files",
            hint="set the chart's paths.kubeletRoot to the kubelet's --root-dir",
        )
    # a kubelet creates a missing file with its configured policy
    return _detect_static_policies(
        {key: name or configured.get(key) for key, name in active.items()}
    ), _detect_static_policies(configured)


def _detect_static_policies(settings: Mapping[str, Any]) -> StaticPolicyFlags:
    return StaticPolicyFlags(
        settings.get("cpuManagerPolicy") == "static", settings.get("memoryManagerPolicy") == "Static"
    )


def _check_import_preconditions(config: Config, kubelet: Kubelet, node_info: NodeInfo) -> None:
    rules, theirs = build_local_rules(config, None), read_kubelet_state(config, kubelet.directory)
    reserved = rules.managers.cpu.reserved if rules.managers.cpu is not None else CPUSet()
    if missing := find_missing_kubelet_settings(
        config, kubelet, theirs.imported, reserved, has_pod_level_resources=node_info.pod_level_pods
    ):
        raise MigrationError(
            "some kubelet settings are missing from pinfold's configuration",
            hint="add these settings to `config` in the chart's values, or to the entry for this node's pool: "
            f"{format_settings_inline(missing)}",
        )
    plan = plan_safe_steps(rules.managers, theirs.imported.grants, theirs.records, rules.policy_change_from(None))
    if plan.waiting:
        raise MigrationError(
            "the kubelet's allocations do not fit pinfold's configuration: "
            + "; ".join(step.text for step in plan.waiting),
            hint="configure pinfold with the kubelet's reserved CPUs and memory; `pinfold config kubelet` shows them",
        )


def read_node_info(config: Config) -> NodeInfo:
    """Read the kubelet version and the node's pods from the API server. Raises AccessError."""
    server, name = HTTPClient(resolve_apiserver_connection(config)), node_name(config)
    path = f"/api/v1/nodes/{quote(name)}"
    node: Object = decode_json(server.get(path, limit=MAX_LIST), path)
    version = str(node.get("status", {}).get("nodeInfo", {}).get("kubeletVersion", ""))
    if (release := re.match(r"v(1\.\d+)\.", version)) is None:
        raise AccessError(f"{path}: {version!r} is not a kubelet version", hint="wait until the node is registered")
    pods = list_items(server, "/api/v1/pods", {"fieldSelector": f"spec.nodeName={name}"})
    return NodeInfo(release[1], any(pod["spec"].get("resources") for pod in pods))

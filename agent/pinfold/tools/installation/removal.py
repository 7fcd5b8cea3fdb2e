"""The steps that remove pinfold from a host.

The agent is stopped first, so that a running, a hung and a stopped agent are all removed in the same way. Each step can be
repeated. A step that fails does not prevent the others, but the state and the program are then kept for another attempt.

Running workloads lose pinfold's limits at once, and leave its slices at their next restart. An empty slice can remain until
the next reboot. Other services get all CPUs back. The offline bundle's uninstall.sh runs these steps too.
"""

import grp
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

from pinfold.checkpoints import file_names
from pinfold.checkpoints.direct_access import lock_state
from pinfold.checkpoints.store import StateLockedError
from pinfold.config.resolve.cgroups import parse_parent_cgroup_path
from pinfold.config.resolve.servers import configured_sockets
from pinfold.config.schema import Config, DevicePluginSection, ManifestsSource, PodsSourceSection
from pinfold.daemon.enforce.host_isolation import build_isolator, restore_host
from pinfold.daemon.pins.confined_units import read_confined_units
from pinfold.daemon.release_cleanup import withdraw_pod_annotations
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.enforcement.cgroups.pin_slices import PERSISTENT_PROPERTIES
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.enforcement.rules.systemd_units import exec_slice
from pinfold.errors import AgentError
from pinfold.isolation.service_drop_ins import HOST_UNITS
from pinfold.model.eviction import CANCEL_REASON
from pinfold.model.state import State
from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.parts.teams.evictions_file import EvictionsFileError
from pinfold.parts.teams.offline_return import EvictedServices, format_start_command
from pinfold.pins.exec_cgroups import PARENT
from pinfold.policies.host_units.conflicts import Confinement
from pinfold.startup.foreign_state import has_kubelet_pods, is_state_foreign, read_state_or_empty
from pinfold.support.file_types import is_dir
from pinfold.tools.installation import pins
from pinfold.tools.installation.affinities import preserving_affinities, read_command_affinities
from pinfold.tools.installation.controllers import release_controllers
from pinfold.tools.installation.environment import COPIES, find_environment
from pinfold.tools.installation.guards import lift_guards
from pinfold.tools.installation.host import (
    BOOT_UNIT,
    CONFIG_DIRECTORY,
    ONLY_THIS_UNIT,
    PACKAGED_UNIT,
    PLUGIN_UNIT,
    UNIT,
    UNIT_DIRECTORY,
    Host,
    Step,
    deletions,
)
from pinfold.tools.installation.unpin import unpin_cgroups

_STOP_SECONDS = 15.0  # as TimeoutStopSec= in the unit
_SYSTEMD_SECONDS = 90.0
_DEFAULT_STATE = Config().state.directory
_RUNTIME_DIRECTORIES = ("/run/pinfold", "/run/pinfold-host")


@dataclass(slots=True, kw_only=True)
class Removal:
    """One removal, or its plan. `run` fills in the result.

    is_config_complete: False if `config` has only the usable part of an invalid configuration.
    purge: also delete the configuration and the group.
    force: delete the state and the program even if a step has failed.
    keep_unit: leave the unit enabled.
    report: called with the text of each step before it is applied.
    """

    host: Host
    config: Config
    is_config_complete: bool = True
    apply: bool = False
    purge: bool = False
    force: bool = False
    keep_unit: bool = False
    report: Callable[[str], object] = lambda text: None
    changes: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)  # the error of each step
    notes: list[str] = field(default_factory=list)

    @property
    def _state_directory(self) -> Path:
        return self.host.path(self.config.state.directory)

    def run(self) -> None:
        """Plan or apply all steps. Raises StateLockedError if an agent cannot be stopped."""
        settings = self._read_unit_settings() if self.apply else ()
        with preserving_affinities(self.host, settings, lifts_cpusets=True) if self.apply else nullcontext():
            self._undo_changes()
        if self.failed and not self.force:
            return
        with preserving_affinities(self.host, settings) if self.apply else nullcontext():
            self._run_steps(self._delete_installation())
        for unit in pins.find_units_that_run_exec(self.host):
            self.notes.append(f"{unit} uses `pinfold exec`; edit the unit, or it fails at its next start")

    def _read_unit_settings(self) -> Sequence[Confinement]:
        """Return the affinities of commands first, because they replace `CPUAffinity=`."""
        found: list[Confinement] = []
        if self.host.runs_systemd:
            with suppress(AgentError):
                found += read_command_affinities(self.host)
            with suppress(AgentError):
                found += read_confined_units(self._with_host_paths())[1].settings
        return found

    def _undo_changes(self) -> None:
        is_foreign = any(self.host.list_agents().values()) or (
            self.is_config_complete and is_state_foreign(self.config, self._state_directory)
        )
        if is_foreign:
            self.notes.append(
                "another agent, such as the chart's, manages this node; its containers, host settings and state are kept"
            )
        with ExitStack() as lock:
            self._run_steps(self._stop_units())
            if not is_foreign:
                self._lock_state(lock)
                self._run_steps(self._restore_host())
                self._run_steps(self._release_pods())
            self._run_steps(self._remove_pins(keep_host_services=is_foreign))
            if not is_foreign:
                self._run_steps(self._start_evicted_units())
            if not is_foreign and (self.force or not self.failed):
                self._run_steps(self._delete_state())

    def _run_steps(self, steps: Iterator[Step]) -> None:
        try:
            for step in steps:
                self.changes.append(step.text)
                self.report(step.text)
                try:
                    if self.apply:
                        step.apply()
                except (AgentError, OSError) as error:
                    self.failed[step.text] = str(error)
        except (AgentError, OSError) as error:
            self.failed[f"inspect the host ({len(self.failed) + 1})"] = str(error)

    def _stop_units(self) -> Iterator[Step]:
        for unit in (PLUGIN_UNIT, UNIT):  # the plugin hands over to the agent, which withdraws the CPU tokens
            if self.host.is_active(unit):
                yield Step(f"stop {unit}", partial(self.host.systemctl, "stop", ONLY_THIS_UNIT, unit))
            if self.host.unit_property(unit, "ActiveState") == "failed":
                yield Step(f"clear the failure of {unit}", partial(self.host.systemctl, "reset-failed", unit))
            if not self.keep_unit:
                yield from deletions(self.host.list_enablement_links(unit))

    def _lock_state(self, lock: ExitStack) -> None:
        """Keep agents from starting. An agent that does not run in the unit is stopped, or killed if it hangs."""
        if not self.apply or not is_dir(self._state_directory):
            return
        for seconds, number in ((0.0, signal.SIGTERM), (_STOP_SECONDS, signal.SIGKILL), (_STOP_SECONDS, None)):
            try:
                lock.enter_context(lock_state(self._state_directory, seconds))
            except StateLockedError as error:
                if number is None or error.pid is None or error.pid not in self.host.list_agents():
                    raise
                stop = Step(
                    f"send {number.name} to the agent, process {error.pid}", partial(os.kill, error.pid, number)
                )
                self._run_steps(iter([stop]))
            except AgentError:  # the directory is unusable, so no agent can start either
                return
            else:
                return

    def _with_host_paths(self) -> Config:
        """Return the configuration with its paths below the host's root, for code that does not take a `Host`."""
        sections = {}
        for name, key in (("state", "directory"), ("node", "root"), ("enforcement", "cgroupRoot")):
            section = getattr(self.config, name)
            sections[name] = section.model_copy(update={key: str(self.host.path(getattr(section, key)))})
        return self.config.model_copy(update=sections)

    def _restore_host(self) -> Iterator[Step]:
        if not self.host.is_booted:
            return
        config = self._with_host_paths()
        plan = restore_host(config, apply=False)
        if plan.changes or plan.failed or build_isolator(config).file.exists():
            yield Step("undo host isolation", lambda: _raise_failures(restore_host(config, apply=True).failed))
        if plan.failed and (hierarchy := self._open_hierarchy()) is not None:  # the original values are lost
            yield from pins.widen_host_units(self.host, hierarchy, HOST_UNITS)

    def _release_pods(self) -> Iterator[Step]:
        state, config = read_state_or_empty(self._state_directory), self._with_host_paths()
        if not self.is_config_complete and has_kubelet_pods(state):
            sources = config.sources.model_copy(update={"pods": PodsSourceSection()})
            config = config.model_copy(update={"sources": sources})
        if self.host.is_booted and config.sources.has_kubelet_source:
            yield Step("unpin the kubelet's containers", partial(self._unpin_containers, config, state))

    def _unpin_containers(self, config: Config, state: State) -> None:
        result = unpin_cgroups(config, state, apply=True)
        self.notes.extend([*result.get("warnings", ()), *withdraw_pod_annotations(config)])
        _raise_failures(result["failed"])

    def _remove_pins(self, *, keep_host_services: bool) -> Iterator[Step]:
        host, hierarchy, parent = self.host, self._open_hierarchy(), self._parent_cgroup()
        workloads: list[PurePosixPath] = []
        groups: list[PurePosixPath] = []
        if hierarchy is not None:
            workloads = pins.find_workload_cgroups(hierarchy, parent)
            groups = [*filter(hierarchy.exists, (parent, exec_slice(parent))), *workloads]
        # First, because a later reload would apply the saved limits again, or move the services out of their slices.
        yield from lift_guards(host, groups)
        if hierarchy is not None:
            for group in workloads:
                yield Step(f"lift the limits of {group}", partial(pins.lift_limits, host, hierarchy, group))
        manifests = host.path((self.config.sources.manifests or ManifestsSource()).path)
        drop_ins = [] if keep_host_services else pins.find_host_service_drop_ins(host)
        yield from (files := [*pins.delete_pin_files(host, manifests, parent), *deletions(drop_ins, prune=1)])
        if host.runs_systemd and any(group.suffix == ".slice" for group in groups):
            yield Step("stop pinfold's slices, but not their services", partial(pins.stop_slices, host, groups))
        if host.runs_systemd and files:
            yield Step("reload systemd", host.reload_systemd)
        if hierarchy is not None:
            yield from pins.unconfine_host_services(host, hierarchy, drop_ins)
            if groups:
                yield Step(
                    "remove pinfold's empty cgroups", partial(pins.remove_empty_cgroups, host, hierarchy, groups)
                )

    def _start_evicted_units(self) -> Iterator[Step]:
        services = EvictedServices(self._state_directory, SystemdBus(self.host.root, _SYSTEMD_SECONDS), {})
        try:
            units = services.list_units()
        except EvictionsFileError as error:  # another attempt could not read it either
            self.notes.append(f"{error}; start any evicted services yourself")
            return
        if not units or not self.host.runs_systemd:  # enabled units start at the next boot
            return
        try:
            plan = services.plan()
        except AgentError as error:
            raise AgentError(f"{error}; to start the evicted units, run `{format_start_command(units)}`") from error
        if plan.cancelled:
            names = ", ".join(plan.cancelled)
            self.notes.append(f"these evicted units stay stopped, because {CANCEL_REASON}: {names}")
        if plan.starts:
            yield Step(f"start the units that an eviction has stopped: {', '.join(plan.starts)}", services.give_back)

    def _parent_cgroup(self) -> PurePosixPath:
        with suppress(AgentError):
            return parse_parent_cgroup_path(self.config.enforcement.parent)
        return PARENT

    def _open_hierarchy(self) -> Hierarchy | None:
        """Return the cgroup hierarchy; None if there is none in which pinfold could have pinned anything."""
        with suppress(CgroupError):
            return detect_hierarchy(self.host.path(self.config.enforcement.cgroupRoot)) if self.host.is_booted else None
        return None

    def _delete_state(self) -> Iterator[Step]:
        directory = self._state_directory
        if self.config.state.directory != _DEFAULT_STATE:  # it may contain other programs' files
            yield from deletions([*sorted(directory.glob(name)) for name in file_names.PATTERNS], prune=1)
        sockets = (self.host.path(each.path) for each in configured_sockets(self.config))
        yield from deletions(each for each in sockets if each.is_socket() and not self._is_in_runtime_directory(each))
        plugins = self.host.path((self.config.devicePlugin or DevicePluginSection()).directory)
        yield from deletions(PluginDirectory(plugins).list_own_paths())
        if directory == self.host.path(_DEFAULT_STATE) or not any(self.host.path(_DEFAULT_STATE).glob("*")):
            yield from deletions([self.host.path(_DEFAULT_STATE)])
        yield from deletions(map(self.host.path, _RUNTIME_DIRECTORIES))
        if not any((properties := self.host.path(PERSISTENT_PROPERTIES)).glob("*")):  # pinfold.service creates it
            yield from deletions([properties])

    def _is_in_runtime_directory(self, path: Path) -> bool:
        return path.is_relative_to(self.host.path(_RUNTIME_DIRECTORIES[0]))

    def _delete_installation(self) -> Iterator[Step]:
        """Yield the steps that delete the program, except the files of the Debian package."""
        host, environment = self.host, find_environment(self.host)
        if self.purge:
            yield from deletions([host.path(CONFIG_DIRECTORY)])
            for directory in (UNIT_DIRECTORY, PERSISTENT_PROPERTIES):
                yield from deletions(host.path(f"{directory}/{unit}.d") for unit in (UNIT, BOOT_UNIT, PLUGIN_UNIT))
        deleted = set[Path | None]()  # in a plan, these files still exist
        for step in environment.remove() if environment is not None else ():
            deleted.add(step.deletes)
            yield step
        if self.purge:
            yield from deletions(path for path in map(host.path, COPIES.values()) if path not in deleted)
        if host.runs_systemd and (self.keep_unit or self.purge or environment is not None):
            mount, top = host.path(self.config.enforcement.cgroupRoot), exec_slice(self._parent_cgroup())
            release = partial(release_controllers, host, mount, top, masks_unit=self.keep_unit)
            yield Step(f"reload systemd, and release the cgroup controllers of {UNIT}", release)
        if host.path(PACKAGED_UNIT).exists():
            if not self.keep_unit:
                self.notes.append("the Debian package stays installed; to delete it, run `apt purge pinfold`")
        elif self.purge and host.root == Path("/") and any(each.gr_name == "pinfold" for each in grp.getgrall()):
            yield Step("delete the group pinfold", _delete_group)
        elif not self.purge and host.path(CONFIG_DIRECTORY).exists():
            self.notes.append(f"{CONFIG_DIRECTORY}, your changes to the unit, and the group pinfold are kept")


def _raise_failures(failed: Mapping[str, Any]) -> None:
    if failed:
        raise AgentError("; ".join(f"{subject}: {why}" for subject, why in failed.items()))


def _delete_group() -> None:
    done = subprocess.run(["groupdel", "pinfold"], capture_output=True, text=True, check=False)
    if done.returncode:
        raise AgentError(done.stderr.strip())

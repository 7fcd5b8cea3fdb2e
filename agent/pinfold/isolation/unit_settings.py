"""Reads the CPU settings of the host's systemd units, whether they are running or not.

The unit files are the main source. systemd is asked only about units whose files this process cannot see: in a pod, all of them.

Templates, slices and the default in system.conf count too. So does a failed unit, which must be able to start again, unless
it is transient. Except on a Kubernetes node, `taskset` and `numactl` in a service's
start commands and scripts count as settings.

In a pod, systemd is asked at the start, after each daemon-reload and every _MAX_AGE_SECONDS, and no service is restricted until
it has answered. The agent then learns a service's `AllowedCPUs=` only just after the service has started.
"""

import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.systemd.client import (
    BACKOFF_SECONDS,
    SystemdBus,
    SystemdError,
    SystemdPermissionError,
    SystemdUnreachableError,
)
from pinfold.enforcement.cgroups.systemd.drop_ins import TRANSIENT_UNITS
from pinfold.enforcement.rules.systemd_units import is_pod_unit, is_workload_cgroup
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet, union
from pinfold.pins.formats.unit_files import (
    WITH_COMMANDS,
    UnitFiles,
    find_unit_settings,
    list_service_starts,
    unit_cgroup,
)
from pinfold.pins.unit_files import RUNTIME_DIRECTORY, UnitFileReader, UnitFileScan, read_script
from pinfold.policies.host_units.conflicts import AFFINITY, ALLOWED_CPUS, PROCESS, Confinement
from pinfold.support.parsing.systemd_syntax import decode_environment_file
lazy from pinfold.pins.rules.start_commands import StartHost, find_affinity_commands, mentions_affinity_command

_TYPES = (*WITH_COMMANDS, ".slice")  # a scope exists only while it runs, so its cgroup shows its setting
_CALL_SECONDS = 60.0  # systemd reads every unit file to list them
_MAX_AGE_SECONDS = 600.0  # a unit file can be added without a daemon-reload
_INSTANCE = "pinfold"  # systemd loads a template only as an instance


class UnknownUnitsError(AgentError):
    """The CPU settings of some or all units cannot be read."""

    hint = "make the file readable for the agent, or remove it"


class UnitsPendingError(UnknownUnitsError):
    """systemd has not reported the CPU settings of its units yet."""


@dataclass(frozen=True, slots=True)
class UnitSettings:
    """The CPU settings of the host's units, as far as they could be read."""

    settings: Sequence[Confinement] = ()
    directories: Sequence[str] = ()  # where a change can alter the settings
    errors: Mapping[str, UnknownUnitsError] = frozendict()  # by file or unit
    error: UnknownUnitsError | None = None  # set if most units are unknown


@dataclass(frozen=True, slots=True)
class _Answer:
    """The result of asking systemd. After a failure, it has the settings of the last success, if any."""

    question: object = None
    expires: float = 0.0
    settings: Sequence[Confinement] | None = None
    error: SystemdError | None = None


class UnitReader:
    """Reads the CPU settings of the host's units. Thread-safe.

    It waits for systemd only if a transient unit with such a setting does not run.

    root: the directory that contains etc/, run/ and usr/.
    sees_files: False in a pod, which has only /run/systemd.
    searches_commands: whether `taskset` and `numactl` in the commands of services count as settings.
    on_answer: an attribute, which is called from another thread when systemd has answered.
    """

    def __init__(
        self,
        root: Path,
        *,
        sees_files: bool = True,
        searches_commands: bool = True,
        call_seconds: float = _CALL_SECONDS,
    ) -> None:
        self.files = UnitFileReader(root, with_commands=searches_commands)
        self.on_answer: Callable[[], None] = lambda: None
        self._root = root
        self._bus = SystemdBus(root)
        self._sees_files = sees_files
        self._call_seconds = call_seconds
        self._searches_commands = searches_commands
        self._scan: tuple[UnitFileScan, list[Confinement]] | None = None  # with the settings in commands
        self._answer = _Answer()
        self._asking = threading.Lock()
        self.answer_count = 0

    def read(
        self,
        cgroups: Collection[str],
        nodes: Mapping[int, CPUSet],
        workloads: Collection[PurePosixPath],
        *,
        asks_systemd: bool,
        files_changed: bool = True,
    ) -> UnitSettings:
        """Return the settings of all units that are not part of a pod.

        cgroups: the existing cgroups of the host.
        asks_systemd: whether to ask systemd, in the background, about the units whose files are not visible.
            Otherwise its last answer is used.
        files_changed: False if the files are known to be as the last call found them.
        """
        if files_changed or self._scan is None:
            scan = self.files.scan(workloads)
            self._scan = scan, list(self._search_commands(scan.files, nodes)) if self._searches_commands else []
        scan, of_commands = self._scan
        settings, error = [*find_unit_settings(scan.files, cgroups, nodes), *of_commands], None
        errors = {path: UnknownUnitsError(f"cannot be read: {why}") for path, why in scan.unreadable.items()}
        is_listening = self._bus.is_listening()
        is_blind = not self._sees_files and (is_listening or "init.scope" in cgroups)
        if is_blind or (scan.dangling and is_listening):
            answer = self._ask(None if is_blind else sorted(scan.dangling)) if asks_systemd else self._answer
            settings += answer.settings or ()
            if answer.settings is None and (is_blind or answer.error is None):
                error = _explain_missing_answer(answer)
            elif answer.error is not None:
                errors |= dict.fromkeys(["systemd"] if is_blind else scan.dangling, _explain_missing_answer(answer))
        of_host = [each for each in settings if not _is_in_workload(PurePosixPath(each.cgroup), workloads)]
        stopped = {each.subject for each in of_host if each.cgroup not in cgroups}
        ended = set(filter(self._has_ended, stopped & scan.transient))
        return UnitSettings([each for each in of_host if each.subject not in ended], scan.directories, errors, error)

    def _has_ended(self, transient_unit: str) -> bool:
        """Return whether a unit has failed, or is gone since the scan. Otherwise it may wait for a timer, or be starting."""
        with suppress(SystemdError):
            has_failed = self._bus.get_unit_property(transient_unit, "Unit", "ActiveState") == "failed"
            return has_failed or not (self._root / TRANSIENT_UNITS / transient_unit).exists()
        return False

    def _search_commands(self, files: UnitFiles, nodes: Mapping[int, CPUSet]) -> Iterator[Confinement]:
        """Yield the CPUs without which `taskset` or `numactl` would fail at a service's next start, as in a boot."""
        root = str(self._root).rstrip("/")
        host = StartHost(union(nodes.values()), CPUSet.of(nodes), lambda path: read_script(root + path))
        for start in list_service_starts(files, partial(mentions_affinity_command, read_file=host.read_file)):
            environment = dict(start.environment)
            for path in start.environment_files:
                environment |= decode_environment_file(host.read_file(path) or "")
            for arguments in start.commands:
                for command in find_affinity_commands(arguments, environment, host):
                    yield from (Confinement(start.cgroup, PROCESS, cpus) for cpus in command.list_needed_cpus(nodes))

    def wait_for_systemd(self, timeout_seconds: float) -> None:
        """Wait until systemd has answered the question of the last `read`, if there was one."""
        if self._asking.acquire(timeout=timeout_seconds):
            self._asking.release()

    def _ask(self, names: Sequence[str] | None) -> _Answer:
        """Return the latest answer about these units (None: all), and ask again if it may be out of date."""
        question, answer = (names, self.files.read_directory_time(RUNTIME_DIRECTORY)), self._answer
        if (answer.question != question or time.monotonic() > answer.expires) and self._asking.acquire(blocking=False):
            threading.Thread(target=self._fetch, args=(names, question), name="host-units", daemon=True).start()
        return answer

    def _fetch(self, names: Sequence[str] | None, question: object) -> None:
        try:
            bus = SystemdBus(self._root, self._call_seconds)
            with bus.reuse_connection():
                settings = query_unit_settings(bus, names)
            self._answer = _Answer(question, time.monotonic() + _MAX_AGE_SECONDS, settings)
        except SystemdError as error:
            self._answer = _Answer(question, time.monotonic() + BACKOFF_SECONDS, self._answer.settings, error)
        finally:
            self.answer_count += 1
            self._asking.release()
        self.on_answer()


def query_unit_settings(bus: SystemdBus, names: Sequence[str] | None = None) -> list[Confinement]:
    """Ask systemd for the CPU settings of these units, or of all loaded and installed units. Raises SystemdError."""
    names = bus.list_unit_names([f"*{each}" for each in _TYPES]) if names is None else names
    found: list[Confinement] = []
    for name in (each for each in names if not is_pod_unit(each)):
        try:
            found += list(_query_unit(bus, name))
        except SystemdUnreachableError, SystemdPermissionError:
            raise
        except SystemdError:
            continue  # systemd cannot load the unit, so it cannot start it either
    return found


def _query_unit(bus: SystemdBus, name: str) -> Iterator[Confinement]:
    stem, _, kind = name.rpartition(".")
    loaded, interface = f"{stem}{_INSTANCE}.{kind}" if stem.endswith("@") else name, kind.capitalize()
    # Each call may make systemd load the unit. Only CPUAffinity= can make it fail, and its cgroup shows AllowedCPUs=.
    key = AFFINITY if name.endswith(WITH_COMMANDS) else ALLOWED_CPUS
    if mask := int.from_bytes(bus.get_unit_property(loaded, interface, key), "little"):
        own_slice = str(bus.get_unit_property(loaded, interface, "Slice"))
        if loaded != name:
            own_slice = own_slice.replace(f"-{_INSTANCE}.", "-*.")
        yield Confinement(unit_cgroup(name, own_slice), key, CPUSet(mask))


def _explain_missing_answer(answer: _Answer) -> UnknownUnitsError:
    if answer.error is None:
        return UnitsPendingError("systemd has not listed the CPU settings of its units yet", hint="try again later")
    hint = "check `systemctl is-system-running`; the agent's pod must mount /run/systemd"
    return UnknownUnitsError(f"cannot check CPUAffinity= of the host's units: {answer.error}", hint=hint)


def _is_in_workload(cgroup: PurePosixPath, workloads: Collection[PurePosixPath]) -> bool:
    return any(is_workload_cgroup(each, workloads) for each in (cgroup, *cgroup.parents))

"""A D-Bus client of systemd for unit properties, slices and scopes (org.freedesktop.systemd1(5)).

No connection stays open while it is idle: systemd sends signals to every client of its private socket, and queues them for
a client that does not read. A call therefore has its own connection, unless it is a query in `reuse_connection`. After a
timeout, calls are suspended for a while so that they do not block the reconcile loop.
"""

import os
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from jeepney import DBusAddress, HeaderFields, Message, MessageType, new_method_call
from jeepney.auth import AuthenticationError

from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.cgroups.preserve import preserve_oom_groups
from pinfold.enforcement.cgroups.systemd.dbus import Connection
from pinfold.enforcement.rules.systemd_units import Property, needs_stop_guard
from pinfold.policies.pods.host_workloads import uid_of_workload_slice

PRIVATE_SOCKET = "run/systemd/private"  # root only; available from early boot, and needs no D-Bus daemon
SYSTEM_BUS = "run/dbus/system_bus_socket"
TIMEOUT_SECONDS = 5.0
BACKOFF_SECONDS = 30.0  # calls are suspended for this long after a connection error or timeout
START_SECONDS = 10.0  # the timeout for a unit to start; systemd runs its queued jobs first
_PAUSE_SECONDS = 0.005

_NAME, _PATH = "org.freedesktop.systemd1", "/org/freedesktop/systemd1"
_MANAGER, _PROPERTIES = f"{_NAME}.Manager", "org.freedesktop.DBus.Properties"
_TRANSIENT_SIGNATURE = "ssa(sv)a(sa(sv))"
# The methods that may be sent twice, because they change nothing.
_QUERIES = frozenset(
    {"Get", "GetAll", "GetUnitFileState", "ListJobs", "ListUnitsByPatterns", "ListUnitFilesByPatterns"}
)


class SystemdError(CgroupError):
    """A request to systemd failed."""

    hint = "check the unit's `systemctl status` and the journal, or set enforcement.systemd: none to write cgroups directly"


class SystemdUnreachableError(SystemdError):
    """A call to systemd timed out, or systemd is not listening on its socket."""

    hint = (
        "check `systemctl is-system-running`, or set enforcement.systemd: none to write cgroups directly; "
        f"in a container, mount /run/systemd/private; the agent retries after {BACKOFF_SECONDS:g} s"
    )


class NoSuchUnitError(SystemdError):
    """The systemd unit does not exist, either because it has stopped or because its cgroup was not created by systemd."""

    hint = "no action is needed if the container has exited; otherwise check which program created the cgroup"


class UnitExistsError(SystemdError):
    """A unit with this name already exists."""

    hint = "stop the unit with `systemctl stop` if its processes are no longer needed"


class OnlyByDependencyError(SystemdError):
    """The unit sets `RefuseManualStart=` or `RefuseManualStop=`."""


class UnknownPropertyError(SystemdError):
    """This version of systemd does not have the requested property."""


class UnsupportedCallError(SystemdError):
    """The manager has answered, but does not implement the method."""


class SystemdPermissionError(SystemdError):
    """systemd rejected the request for lack of permission."""

    hint = "run the agent as root"


_KINDS: Mapping[str, type[SystemdError]] = frozendict(
    {
        f"{_NAME}.NoSuchUnit": NoSuchUnitError,
        f"{_NAME}.UnitExists": UnitExistsError,
        f"{_NAME}.OnlyByDependency": OnlyByDependencyError,
        "org.freedesktop.DBus.Error.UnknownProperty": UnknownPropertyError,
        "org.freedesktop.DBus.Error.UnknownMethod": UnsupportedCallError,
        "org.freedesktop.DBus.Error.AccessDenied": SystemdPermissionError,
        "org.freedesktop.DBus.Error.InteractiveAuthorizationRequired": SystemdPermissionError,
        "org.freedesktop.DBus.Error.NoReply": SystemdUnreachableError,
        "org.freedesktop.DBus.Error.ServiceUnknown": SystemdUnreachableError,
    }
)


class _Reuse(threading.local):
    """A thread's block of `SystemdBus.reuse_connection`."""

    pid: int | None = None  # of the process that has entered the block; a forked child must not use its connection
    connection: Connection | None = None  # between two queries

    def close_connection(self) -> None:
        if self.connection is not None:
            self.connection.close()
            self.connection = None


class SystemdBus:
    """A client of the systemd manager.

    root: the root of the file system that contains systemd's sockets.
    clock: returns monotonic seconds.
    """

    def __init__(
        self,
        root: Path = Path("/"),
        timeout_seconds: float = TIMEOUT_SECONDS,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.root = root
        self._sockets = tuple(root / name for name in (PRIVATE_SOCKET, SYSTEM_BUS))
        self._timeout = timeout_seconds
        self._clock = clock
        self._backoff: tuple[float, str] | None = None
        self._reuse = _Reuse()

    @contextmanager
    def reuse_connection(self) -> Iterator[None]:
        """Let this thread's consecutive queries share a connection until the block ends. The block must not wait."""
        outer = self._reuse.pid
        self._reuse.pid = os.getpid()
        if outer != self._reuse.pid:
            self._reuse.close_connection()  # inherited through a fork
        try:
            yield
        finally:
            self._reuse.pid = outer
            if outer != os.getpid():
                self._reuse.close_connection()

    def is_listening(self) -> bool:
        """Return whether systemd's private socket or the system bus socket exists."""
        return any(path.is_socket() for path in self._sockets)

    def read_clock(self) -> float:
        """Return the monotonic seconds by which calls time out."""
        return self._clock()

    def reset_backoff(self) -> None:
        """End the backoff that follows a timeout, so that an administrator's request reaches systemd immediately."""
        self._backoff = None

    def version(self) -> int:
        """Return systemd's major version, such as 252 for "252.30-1" or "v252-3"; 0 if unknown. Raises SystemdError."""
        found = re.match(r"(?:systemd )?v?(\d+)", self._get_manager_property("Version"))
        return int(found[1]) if found else 0

    def get_root_cgroup(self) -> str:
        """Return the cgroup under which systemd creates its units; "" for the root. Raises SystemdError."""
        return self._get_manager_property("ControlGroup").rstrip("/")

    def get_reload_time(self) -> float:
        """Return when the last daemon-reload began, in seconds since the epoch; 0 if unknown. Raises SystemdError."""
        microseconds = self._get_manager_property("UnitsLoadTimestamp")
        return int(microseconds) / 1e6 if microseconds.isdecimal() else 0.0

    def set_properties(self, unit: str, properties: Sequence[Property]) -> None:
        """Set properties of a unit. Raises SystemdError.

        The properties last until the next boot. For a slice of `pinfold pin`, they persist across reboots.
        """
        body = (unit, not uid_of_workload_slice(unit), list(properties))
        self._call(unit, _MANAGER, "SetUnitProperties", "sba(sv)", body)

    def start_slice(self, unit: str, description: str, properties: Iterable[Property]) -> None:
        """Ask systemd to start a transient slice with these properties.

        systemd creates the slice's cgroup asynchronously. Raises SystemdError.
        """
        self._start_transient_unit(unit, [("Description", ("s", description)), *properties])

    def start_scope(
        self, unit: str, parent_slice: str, pid: int, description: str, properties: Iterable[Property]
    ) -> None:
        """Ask systemd to start a transient, delegated scope with these properties.

        systemd moves the process `pid` into the scope asynchronously. Raises SystemdError.
        """
        what = [
            ("Description", ("s", description)),
            ("Slice", ("s", parent_slice)),
            ("Delegate", ("b", True)),
            ("CollectMode", ("s", "inactive-or-failed")),  # frees the name as soon as the scope stops, even on failure
            ("PIDs", ("au", [pid])),
        ]
        self._start_transient_unit(unit, [*what, *properties])

    def get_unit_property(self, unit: str, interface: str, name: str) -> Any:
        """Return a property of a unit. systemd loads the unit if necessary. Raises SystemdError.

        interface: "Unit", or the unit's type such as "Service".
        """
        body = (f"{_NAME}.{interface}", name)
        (_, value), *_ = self._call(unit, _PROPERTIES, "Get", "ss", body, _encode_unit_path(unit))
        return value

    def get_unit_properties(self, unit: str, names: Sequence[str]) -> dict[str, Any]:
        """Return these properties of the interface "Unit", except those that systemd lacks. Raises SystemdError."""
        with suppress(UnsupportedCallError):
            variants = self._fetch(unit, _PROPERTIES, "GetAll", "s", (f"{_NAME}.Unit",), _encode_unit_path(unit))
            return {name: variants[name][1] for name in names if name in variants}
        values = {}
        for name in names:
            with suppress(UnknownPropertyError):
                values[name] = self.get_unit_property(unit, "Unit", name)
        return values

    def get_unit_file_state(self, unit: str) -> str:
        """Return what `systemctl is-enabled` prints. The unit's own property can be outdated. Raises SystemdError."""
        return str(self._fetch(unit, _MANAGER, "GetUnitFileState", "s", (unit,)))

    def list_jobs(self) -> dict[str, str]:
        """Return the type of each unit's queued job, such as "start". Raises SystemdError."""
        try:
            jobs = self._fetch("the manager", _MANAGER, "ListJobs", "", ())
        except UnsupportedCallError:  # the units' states still show each job that has begun
            return {}
        return {unit: kind for _, unit, kind, *_ in jobs}

    def list_unit_names(self, patterns: Sequence[str]) -> list[str]:
        """Return the loaded units and the installed unit files that match a pattern. Raises SystemdError."""
        listed = (
            self._call("the manager", _MANAGER, method, "asas", ([], list(patterns)))[0]
            for method in ("ListUnitsByPatterns", "ListUnitFilesByPatterns")
        )
        return sorted({str(row[0]).rpartition("/")[2] for rows in listed for row in rows})

    def list_active_units(self, pattern: str) -> list[str]:
        """Return the names of the active units that match a shell pattern. Raises SystemdError."""
        escaped = pattern.replace("\\", "?")  # systemd versions differ in whether a backslash escapes
        (units,) = self._call(pattern, _MANAGER, "ListUnitsByPatterns", "asas", (["active"], [escaped]))
        return sorted(name for name, *_ in units)

    def start(self, unit: str) -> None:
        """Ask systemd to start a unit.

        Raises SystemdError if the request fails, for example because it conflicts with a queued job such as a shutdown.
        """
        self._call(unit, _MANAGER, "StartUnit", "ss", (unit, "fail"))

    def start_together(self, name: str, description: str, units: Sequence[str], suppressed: Sequence[str]) -> None:
        """Ask systemd to start units in one transaction, so that their order applies. Raises SystemdError.

        name: of a transient service that wants the units, and ends at once.
        suppressed: units that must not be pulled in. systemd stops those that are active.
        """
        properties = [
            ("Description", ("s", description)),
            ("ExecStart", ("a(sasb)", [("/bin/true", ["true"], True)])),
            ("CollectMode", ("s", "inactive-or-failed")),
            ("Wants", ("as", list(units))),
            ("Conflicts", ("as", list(suppressed))),
        ]
        mode = "replace"  # a unit may still be stopping; a shutdown stays
        self._fetch(name, _MANAGER, "StartTransientUnit", _TRANSIENT_SIGNATURE, (name, mode, properties, []))

    def reset_failed(self, unit: str) -> None:
        """Clear the failure and the start limit of a unit. Raises SystemdError."""
        with suppress(NoSuchUnitError):  # a unit that is not loaded has neither
            self._call(unit, _MANAGER, "ResetFailedUnit", "s", (unit,))

    def reload(self) -> None:
        """Reload all unit files, like `systemctl daemon-reload`, and wait for completion. Raises SystemdError."""
        with preserve_oom_groups(self.root):
            self._call("the manager", _MANAGER, "Reload", "", ())

    def stop(self, unit: str) -> None:
        """Request that a unit and all its processes be stopped. Raises SystemdError."""
        self._call(unit, _MANAGER, "StopUnit", "ss", (unit, "replace"))

    def stop_own_slice(self, unit: str) -> None:
        """Request the stop of one of pinfold's slices, even if it has a stop guard. Raises SystemdError."""
        try:
            self.stop(unit)
        except OnlyByDependencyError:  # a conflict is such a dependency
            self.start_together(f"pinfold-stop-{secrets.token_hex(4)}.service", "Remove a slice of pinfold", (), [unit])

    def _start_transient_unit(self, unit: str, properties: Sequence[Any]) -> None:
        if needs_stop_guard(unit):  # see `pinfold.pins.stop_guards`
            properties = [*properties, ("RefuseManualStop", ("b", True))]
        self._call(unit, _MANAGER, "StartTransientUnit", _TRANSIENT_SIGNATURE, (unit, "fail", properties, []))

    def _get_manager_property(self, name: str) -> str:
        """Return a property of the systemd manager."""
        (_, value), *_ = self._call("the manager", _PROPERTIES, "Get", "ss", (_MANAGER, name))
        return str(value)

    def _fetch(
        self, subject: str, interface: str, member: str, signature: str, body: tuple[Any, ...], path: str = _PATH
    ) -> Any:
        """Call a method that returns one value, and return that."""
        values = self._call(subject, interface, member, signature, body, path)
        if not values:
            raise UnsupportedCallError(subject, f"systemd has answered {member} without a result")
        return values[0]

    def _call(
        self, subject: str, interface: str, member: str, signature: str, body: tuple[Any, ...], path: str = _PATH
    ) -> Any:
        now = self._clock()
        if self._backoff is not None and now < self._backoff[0]:
            raise SystemdUnreachableError(
                subject, f"systemd call {member} skipped after a recent failure: {self._backoff[1]}"
            )
        address = DBusAddress(path, bus_name=_NAME, interface=interface)
        message = new_method_call(address, member, signature, body)
        try:
            reply = self._exchange(message, now + self._timeout, is_query=member in _QUERIES)
        except (OSError, AuthenticationError) as error:
            why = f"timed out after {self._timeout:g} s" if isinstance(error, TimeoutError) else str(error)
            self._backoff = self._clock() + BACKOFF_SECONDS, why
            raise SystemdUnreachableError(subject, f"systemd call {member} failed: {why}") from error
        self._backoff = None
        if reply.header.message_type is MessageType.error:
            name = str(reply.header.fields.get(HeaderFields.error_name, ""))
            text = str(reply.body[0])[:500] if reply.body else name
            raise _KINDS.get(name, SystemdError)(subject, f"systemd rejected {member}: {text}")
        return reply.body

    def _exchange(self, message: Message, deadline: float, *, is_query: bool) -> Message:
        """Send a method call and return its reply. Raises OSError or AuthenticationError."""
        reuse = self._reuse
        reply: Message | None = None
        may_share = is_query and reuse.pid == os.getpid()
        keeps_connection = False  # not after an error, which can leave a late reply or a part of a message
        try:
            if may_share and reuse.connection is not None:
                with suppress(ConnectionError):  # systemd closes its connections when it re-executes
                    reply = reuse.connection.call(message, deadline)
            if reply is None:
                reuse.close_connection()
                reuse.connection = Connection(self._clock)
                self._connect(reuse.connection, deadline)
                reply = reuse.connection.call(message, deadline)
            keeps_connection = may_share
            return reply
        finally:
            if not keeps_connection:
                reuse.close_connection()

    def _connect(self, connection: Connection, deadline: float) -> None:
        private, bus = self._sockets
        at_the_manager = private.is_socket() and os.access(private, os.W_OK)
        connection.connect(private if at_the_manager else bus, deadline, is_daemon=not at_the_manager)


def wait_for_unit(is_started: Callable[[], object], unit: str) -> None:
    """Wait until `is_started` returns true. Raises SystemdUnreachableError after START_SECONDS."""
    end = time.monotonic() + START_SECONDS
    while not is_started():
        if time.monotonic() > end:
            raise SystemdUnreachableError(unit, f"timed out after {START_SECONDS:g} s waiting for the unit to start")
        time.sleep(_PAUSE_SECONDS)


def _encode_unit_path(unit: str) -> str:
    label = re.sub(r"^[0-9]|[^A-Za-z0-9]", lambda found: f"_{ord(found[0]):02x}", unit)  # sd_bus_path_encode(3)
    return f"{_PATH}/unit/{label}"

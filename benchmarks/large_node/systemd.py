"""A systemd that handles one call at a time, each in a fixed time, and writes the properties of slices to their cgroups."""

import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.large_node import kernel
from benchmarks.large_node.journal import Kind, record
from pinfold.model.cpuset import CPUSet
from tests.enforcement.cgroups.scripted_manager import Answer, ScriptedManager, nothing

_SET_FILES = {"AllowedCPUs": kernel.CPUS, "AllowedMemoryNodes": kernel.MEMS}
_INFINITY = (1 << 64) - 1


class Systemd(ScriptedManager):
    """The manager of a host whose services have no CPU settings."""

    def __init__(self, services: Sequence[str], call_seconds: float) -> None:
        super().__init__(Path("/"), self._handle_call)
        self._services = services
        self._call_seconds = call_seconds
        self._busy = threading.Lock()

    def _serve(self, peer: socket.socket) -> None:
        """Use a thread, so that an open connection does not block the others."""
        threading.Thread(target=super()._serve, args=(peer,), daemon=True).start()

    def _handle_call(self, member: str, body: tuple[Any, ...]) -> Answer:
        with self._busy:
            record(Kind.SYSTEMD_CALL, member, body[0] if body else "")
            time.sleep(self._call_seconds)
            if member == "Get" and body[1] in ("CPUAffinity", *_SET_FILES):
                return "v", (("ay", b""),)
            if member.startswith("ListUnit"):
                services = self._services if "*.service" in body[-1] else ()
                return "a(ss)", ([(name, "") for name in services],)
            if member == "SetUnitProperties":
                unit, _, properties = body
                with suppress(FileNotFoundError):  # the pod has been deleted
                    for name, (_, value) in properties:
                        _apply_property(kernel.slice_path(unit), name, value)
            return nothing(member, body)


def _apply_property(group: str, name: str, value: Any) -> None:
    if name in _SET_FILES:
        kernel.write(f"{group}/{_SET_FILES[name]}", str(CPUSet(int.from_bytes(value, "little"))))
    elif name == "CPUQuotaPerSecUSec":
        quota = "max" if value == _INFINITY else value // 10
        kernel.write(f"{group}/cpu.max", f"{quota} 100000")

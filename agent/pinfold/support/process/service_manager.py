"""Sends readiness, reload, status and watchdog notifications to systemd through NOTIFY_SOCKET (sd_notify(3))."""

import os
import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass

_SEND_TIMEOUT_SECONDS = 0.2  # in case systemd does not read the socket


@dataclass(frozen=True, slots=True)
class ServiceManager:
    """The sd_notify connection to systemd.

    address: NOTIFY_SOCKET; "" without a service manager.
    watchdog_seconds: the watchdog timeout; None if the watchdog is disabled.
    """

    address: str = ""
    watchdog_seconds: float | None = None

    @classmethod
    def from_variables(cls, environment: Mapping[str, str], pid: int) -> ServiceManager:
        """Create an instance from the environment variables. A watchdog meant for another PID is ignored."""
        watchdog = None
        if environment.get("WATCHDOG_USEC", "").isdecimal() and environment.get("WATCHDOG_PID", str(pid)) == str(pid):
            watchdog = int(environment["WATCHDOG_USEC"]) / 1_000_000
        return cls(environment.get("NOTIFY_SOCKET", ""), watchdog)

    def notify_ready(self, status: str) -> None:
        self._send(f"READY=1\nSTATUS={_to_single_line(status)}")

    def notify_reloading(self) -> None:
        """Notify systemd that a reload has started, with the timestamp that Type=notify-reload requires."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def notify_stopping(self) -> None:
        self._send("STOPPING=1")

    def notify_status(self, status: str) -> None:
        self._send(f"STATUS={_to_single_line(status)}")

    def notify_watchdog(self) -> None:
        """Send a watchdog keep-alive."""
        if self.watchdog_seconds is not None:
            self._send("WATCHDOG=1")

    def _send(self, message: str) -> None:
        if not self.address:
            return
        address = "\0" + self.address[1:] if self.address.startswith("@") else self.address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as out:
            out.settimeout(_SEND_TIMEOUT_SECONDS)
            try:
                out.connect(address)
                out.sendall(message.encode())
            except OSError:
                return  # systemd is unreachable; the agent must keep running without it


def from_environment() -> ServiceManager:
    """Return the service manager that started this process."""
    return ServiceManager.from_variables(os.environ, os.getpid())


def _to_single_line(text: str) -> str:
    return text.replace("\n", " ")

"""A guest step of `test_services.py`: whether a client can connect to a pinned server behind the firewall of system.slice."""

import re
import shutil
import socket
from pathlib import Path
from typing import Any

from tests.node_vm.guest import run_block, sh, status, until

UNIT = Path("/run/systemd/system/guarded.service")
FRIEND, STRANGER, OTHER_STRANGER = "127.0.0.1", "127.0.0.2", "127.0.0.3"
PORT = 8099
PIN = ("pinfold", "pin", UNIT.stem, "--cpu", "500m")


def can_connect(source: str) -> bool:
    try:
        socket.create_connection((FRIEND, PORT), timeout=3, source_address=(source, 0)).close()
    except OSError:
        return False
    return True


def restart() -> list[str]:
    sh("systemctl", "restart", UNIT.name)
    until(lambda: can_connect(FRIEND), "the server")
    return list_clients()


def list_clients() -> list[str]:
    """Return the addresses from which a client can connect."""
    return list(filter(can_connect, (FRIEND, STRANGER, OTHER_STRANGER)))


def run_hint(message: str) -> dict[str, Any]:
    (command,) = re.findall(r"run `([^`]*daemon-reload[^`]*)`", message)
    return run_block(command)


def deny(addresses: str) -> None:
    sh("systemctl", "set-property", "--runtime", "system.slice", f"IPAddressDeny={addresses}")


def firewall() -> Any:
    """Pin a server behind the firewall, and extend the firewall while the server runs."""
    UNIT.write_text(f"[Service]\nExecStart=/bin/busybox httpd -f -p {FRIEND}:{PORT}\n")
    deny(STRANGER)
    seen: dict[str, Any] = {"unpinned": restart(), "rejected": sh(*PIN)}
    seen["ran"] = [run_hint(seen["rejected"]["said"]), sh(*PIN)]
    seen |= {"pinned": restart(), "cgroup": sh("systemctl", "show", "--value", "-pControlGroup", UNIT.name)["said"]}
    deny(OTHER_STRANGER)
    seen |= {"problems": status()["problems"], "exposed": list_clients()}
    seen["ran"].append(run_hint("\n".join(seen["problems"])))
    seen |= {"protected": list_clients(), "remaining": status()["problems"]}
    deny("")
    shutil.rmtree(UNIT.with_name("pinfold.slice.d"))
    sh("systemctl", "stop", UNIT.name)
    seen["ran"].append(sh("pinfold", "unpin", UNIT.stem))
    UNIT.unlink()
    return seen

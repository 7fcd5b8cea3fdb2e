"""Collects the files of a support bundle from the node and its agent."""

import json
import os
import platform
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

from pinfold import __version__
from pinfold.checkpoints import file_names
from pinfold.checkpoints.formats.state import MAX_BYTES as MAX_STATE_BYTES
from pinfold.checkpoints.formats.state import decode, encode
from pinfold.checkpoints.store import NAME
from pinfold.config.resolve.kubelet.version import apply_node_version, read_saved_version
from pinfold.config.schema import Config
from pinfold.daemon.control.client import ControlClient
from pinfold.errors import AgentError
from pinfold.pods.device_locality import capture_device_files
from pinfold.support.file_types import exists
from pinfold.support.parsing.json_text import compact
from pinfold.tools.support_bundle.archive import CONFIG, DECISIONS, SupportArchive
from pinfold.tools.support_bundle.decisions import redact_record
from pinfold.tools.support_bundle.redaction import Redaction
from pinfold.topology.display.encoding import render_json
from pinfold.topology.sysfs.capture import capture_topology_files
from pinfold.topology.sysfs.reader import read_topology

_MAC_ADDRESS_IN_NAME = re.compile(r"/[a-z]{2}x[0-9a-f]{12}")  # systemd.net-naming-scheme(7)
_PACKAGES = ("click", "grpcio", "jeepney", "protobuf", "prometheus-client", "psutil", "pydantic", "pyudev", "PyYAML")


@dataclass(slots=True)
class BundleCollector:
    """Collects the files of a support bundle. A file that cannot be read is listed as skipped."""

    archive: SupportArchive
    config: Config
    redaction: Redaction | None  # None disables redaction

    def collect(self, socket: Path) -> None:
        self._add_file("versions.json", lambda: _encode_json(_collect_versions()))
        self._add_file(CONFIG, lambda: _encode_json(self._dump_config()))
        self._add_file(NAME, self._read_state_file)
        self._add_file("status.json", lambda: _encode_json(self._fetch_agent_status(socket)))
        self._add_file("topology.json", lambda: render_json(read_topology(Path(self.config.node.root))).encode())
        for name, content in capture_topology_files(Path(self.config.node.root)):
            self.archive.add(name, content)
        self._add_devices()
        self._add_file(DECISIONS, self._read_decision_logs)  # last, because the decision log fills the remaining space

    def _add_devices(self) -> None:
        try:
            for name, content in capture_device_files(Path(self.config.node.root)):
                if self.redaction is None or not _MAC_ADDRESS_IN_NAME.search(name):
                    self.archive.add(name, content)
        except AgentError as error:  # its path can contain a MAC address
            redacted = "a device's file in sysfs cannot be read; `pinfold topology` names it"
            self.archive.left_out["devices"] = str(error) if self.redaction is None else redacted

    def _add_file(self, name: str, read_content: Any) -> None:
        try:
            self.archive.add(name, read_content())
        except (
            AgentError,
            OSError,
            ValueError,
            KeyError,
            TypeError,
        ) as error:  # a damaged file can raise any of these
            self.archive.left_out[name] = str(error)

    def _dump_config(self) -> Any:
        values = apply_node_version(self.config, read_saved_version(self.config)).model_dump(mode="json")
        return values if self.redaction is None else self.redaction.config(values)

    def _read_state_file(self) -> bytes:
        with (Path(self.config.state.directory) / NAME).open("rb") as stream:
            data = stream.read(MAX_STATE_BYTES)
        return data if self.redaction is None else encode(self.redaction.state(decode(data)))

    def _fetch_agent_status(self, socket: Path) -> Any:
        status = ControlClient(socket, any_version=True).call("status", {})
        return status if self.redaction is None else self.redaction.status(status)

    def _read_decision_logs(self) -> bytes:
        """Return the current decision log, preceded by the previous log if the bundle has room for both."""
        files = [
            b"".join(self._read_decision_records(name))
            for name in (file_names.PREVIOUS_DECISIONS, file_names.DECISIONS)
        ]
        whole = b"".join(files)
        return whole if len(whole) <= self.archive.remaining_bytes else files[1]

    def _read_decision_records(self, name: str) -> Iterator[bytes]:
        path = Path(self.config.state.directory) / name
        if not exists(path):
            return
        with path.open("rb") as stream:
            for line in stream:
                if self.redaction is None:
                    yield line
                elif line.endswith(b"\n"):  # skip a last line that is truncated or still being written
                    yield compact(redact_record(self.redaction, json.loads(line))).encode() + b"\n"


def _encode_json(value: object) -> bytes:
    return json.dumps(value, indent=1).encode()


def _collect_versions() -> Mapping[str, object]:
    uname = os.uname()
    return {
        "pinfold": __version__,
        "python": sys.version,
        "kernel": f"{uname.sysname} {uname.release} {uname.version}",
        "machine": uname.machine,
        "libc": " ".join(platform.libc_ver()),
        "packages": {name: metadata.version(name) for name in _PACKAGES},
    }

"""Runs `pinfold config check` on a configuration whose paths are in a test's directory."""

import json
from pathlib import Path

from pinfold.commands.config.command import check
from pinfold.config.load import load
from pinfold.config.resolve.ineffective import find_path_mistakes
from pinfold.config.resolve.sources import build_connection_settings
from pinfold.errors import AgentError
from tests.harness.agents import TWO_SOCKETS
from tests.mistakes.verdicts import Outcome, run

# A guide's settings are added to those of an installation.
INSTALLED = {"cpuManagerPolicy": "static", "reservedSystemCPUs": "0", "node": {"root": str(TWO_SOCKETS)}}


def relocate(value, directory: Path, *, create: bool):
    """Return a document with its absolute paths moved into the directory."""
    if isinstance(value, dict):
        return {key: relocate(inner, directory, create=create) for key, inner in value.items()}
    if isinstance(value, list):
        return [relocate(inner, directory, create=create) for inner in value]
    if not isinstance(value, str) or not value.startswith("/"):
        return value
    path = directory / "root" / value[1:]
    if create:
        path.mkdir(parents=True, exist_ok=True)
    return str(path)


def install(directory: Path, name: str, text: str) -> Path:
    """Write the default configuration and one more file, and return the path of that file."""
    (directory / "etc/config.d").mkdir(parents=True, exist_ok=True)
    (directory / "manifests").mkdir(exist_ok=True)
    sources = {"manifests": {"path": str(directory / "manifests")}}
    (directory / "etc/config.yaml").write_text(json.dumps({**INSTALLED, "sources": sources}))
    path = directory / "etc" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def check_installed(directory: Path) -> Outcome:
    """Check the installed configuration. Its paths and URL are checked too, but not this machine's cgroups and sockets."""
    path = directory / "etc/config.yaml"
    status, text = run(check, "--config", path, "--sysroot", TWO_SOCKETS)
    text = "\n".join(line for line in text.splitlines() if not line.startswith(("files:", "note:")))
    try:
        loaded = load(path)
        if loaded.config.sources.kubelet is not None:
            build_connection_settings(loaded.config.sources.kubelet)
    except AgentError as error:
        return Outcome((error.exit_status, None), text if status else f"{error}\nhint: {error.hint}")
    return Outcome((status, loaded.config), "\n".join((text, *find_path_mistakes(loaded))))


def check_settings(directory: Path, settings, *, is_correct: bool) -> Outcome:
    install(directory, "config.d/guide.yaml", json.dumps(relocate(settings, directory, create=is_correct)))
    return check_installed(directory)

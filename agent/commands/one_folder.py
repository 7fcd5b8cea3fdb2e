"""An agent that keeps to one folder, without root where possible: `pinfold run --directory`, and `pinfold demo`."""

from __future__ import annotations

import contextlib
import os
import shlex
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Any
from zlib import crc32

import click
import yaml

from agent.commands.found_agent import CONFIG_NAME, CONTROL_NAME, PODRESOURCES_NAME, SOCKET_VARIABLE, find_socket, noted
from agent.config.load import load
from agent.config.schema import HTTPSection
from agent.daemon.run import run
from agent.daemon.server_settings import page_address
from agent.errors import AgentError, BadInputError
from agent.model.cpuset import CPUSet
from agent.node.cgroups.hierarchy import Hierarchy, detect
from agent.node.machine.topology import read_topology

CGROUP_ROOT = Path("/sys/fs/cgroup")
_MOST_SOCKET_BYTES = 107  # sun_path of unix(7) without its end
CONFIG = """\
# The agent of this folder. After an edit: pinfold config reload
cpuManagerPolicy: static
reservedSystemCPUs: "{reserved}"
"""
SETTINGS = """\
# Written at each start of pinfold run --directory. What config.yaml says about these keys wins.
"""
EXAMPLE = """\
# Copy this file into manifests/ to run the pod, and remove it from there to end the pod.
apiVersion: v1
kind: Pod
metadata:
  name: example
spec:
  containers:
    - name: main
      image: example
      resources:
        limits:
          cpu: "1"
          memory: 64Mi
"""


def folder_settings(directory: Path) -> dict[str, Any]:
    """Dotted key -> value, so that all files and sockets of an agent are in this directory."""
    return {
        "sources.manifests.path": str(directory / "manifests"),
        "state.directory": str(directory / "state"),
        "podResources.socket": str(directory / PODRESOURCES_NAME),
        "nodeService.socket": str(directory / "node.sock"),
        "control.socket": str(directory / CONTROL_NAME),
    }


def prepare_folder(directory: Path, online: CPUSet) -> Path:
    """Make what a new agent needs there, and leave alone what is there; the path of its configuration. Raises BadInputError."""
    if len(os.fsencode(directory / PODRESOURCES_NAME)) > _MOST_SOCKET_BYTES:
        raise BadInputError(f"{directory}: too long a path for sockets", hint="name a directory with a shorter path")
    files = {
        CONFIG_NAME: CONFIG.format(reserved=next(iter(online))),
        "example.yaml": EXAMPLE,
    }
    try:
        (directory / "manifests").mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            with contextlib.suppress(FileExistsError), (directory / name).open("x", encoding="utf-8") as stream:
                stream.write(text)
    except OSError as error:
        raise BadInputError(
            f"{error.filename}: {error.strerror}", hint="name a directory that you may write"
        ) from error
    return directory / CONFIG_NAME


def free_port() -> int:
    """The usual port of the status page, or another where that is taken."""
    usual = HTTPSection().port
    for port in (usual, 0):
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("127.0.0.1", port))
            return int(probe.getsockname()[1])
    return usual


def writable_hierarchy(probe: str) -> Hierarchy | None:
    """The cgroup hierarchy, if this user can make groups in it. probe: the name of one to try with."""
    group = PurePosixPath(probe)
    try:
        hierarchy = detect(CGROUP_ROOT)
        hierarchy.create(group)
        hierarchy.inherit(group)
        hierarchy.remove(group)
    except AgentError:
        return None
    return hierarchy


def next_steps(directory: Path, page: str, *, enforces: bool) -> Iterator[str]:
    """What to type next, in another terminal."""
    example = shlex.quote(str(directory / "example.yaml"))
    yield ""
    yield f"The agent runs in {directory}. Ctrl-C ends it. Try in another terminal:"
    yield ""
    if find_socket() != directory / CONTROL_NAME:  # another agent would answer
        yield f"  export {SOCKET_VARIABLE}={shlex.quote(str(directory / CONTROL_NAME))}"
    yield "  pinfold status"
    yield f"  pinfold explain {example}"
    yield f"  cp {example} {shlex.quote(str(directory / 'manifests'))}"
    yield ""
    if page:
        yield f"Status page: {page}"
    if not enforces:
        yield "The agent decides and serves, and enforces nothing: this user cannot write cgroups, or the backend is none."
    yield ""


def write_settings(directory: Path, settings: Mapping[str, Any]) -> None:
    """Put dotted settings beside the folder's own configuration, so that every command can read them. Its own keys win."""
    own: object = None
    with contextlib.suppress(yaml.YAMLError, ValueError):  # the agent will say what is wrong
        own = yaml.safe_load((directory / CONFIG_NAME).read_bytes())
    nested: dict[str, Any] = {}
    for key, value in settings.items():
        if not _has(own, key):
            *sections, name = key.split(".")
            place = nested
            for section in sections:
                place = place.setdefault(section, {})
            place[name] = value
    try:
        (directory / "config.d").mkdir(exist_ok=True)
        text = SETTINGS + yaml.safe_dump(nested, sort_keys=False)
        (directory / "config.d" / "directory.yaml").write_text(text, encoding="utf-8")
    except OSError as error:
        raise BadInputError(
            f"{error.filename}: {error.strerror}", hint="name a directory that you may write"
        ) from error


def _has(document: object, key: str) -> bool:
    """Whether a configuration says something about this dotted key."""
    for name in key.split("."):
        if not isinstance(document, Mapping) or name not in document:
            return False
        document = document[name]
    return True


def run_in(directory: Path, config: Path | None, values: dict[str, Any]) -> None:
    """The whole agent in one folder. Its cgroup goes with it, unless commands still run there."""
    own = prepare_folder(directory, read_topology(Path("/")).lists.online)
    parent = f"pinfold-{crc32(os.fsencode(directory)):08x}"  # the same after a restart: commands may still run there
    hierarchy = writable_hierarchy(f"{parent}-probe")
    settings = {
        **folder_settings(directory),
        "http.port": free_port(),
        "enforcement.backend": "none" if hierarchy is None else "cgroup",
        "enforcement.parent": parent,
    }
    path = config or own
    if config is None:
        write_settings(directory, settings)
    else:
        values = {**settings, **values}
    loaded = load(path, values)
    enforces = loaded.config.enforcement.traits.enforces

    def show_next_steps() -> None:
        click.echo("\n".join(next_steps(directory, page_address(loaded.config), enforces=enforces)))

    try:
        with noted(directory):
            run(loaded, path, values, show_next_steps)
    finally:
        if hierarchy is not None:
            with contextlib.suppress(AgentError):
                hierarchy.remove(PurePosixPath(parent))

"""An installation outside the Debian package: the offline bundle, or a virtual environment.

A file is deleted only if it is a link into the environment, an unchanged copy of one of its files, or listed by one of
pinfold's own Python distributions. In the bundle, pinfold's list has every file, also those of Python.
"""

import os
import re
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib.metadata import Distribution, distributions
from pathlib import Path

from pinfold.tools.installation.host import (
    BOOT_UNIT,
    PACKAGED_PROGRAM,
    PACKAGED_UNIT_DIRECTORY,
    PLUGIN_UNIT,
    UNIT,
    UNIT_DIRECTORY,
    Host,
    Step,
    deletions,
    read_link,
    read_text,
    replace_link,
)

DEFAULT_PREFIX = "/opt/pinfold"
COMMAND_LINK = "/usr/local/bin/pinfold"
# By their name below share/pinfold/systemd.
COPIES = frozendict(
    {
        UNIT: f"{UNIT_DIRECTORY}/{UNIT}",
        BOOT_UNIT: f"{UNIT_DIRECTORY}/{BOOT_UNIT}",
        PLUGIN_UNIT: f"{UNIT_DIRECTORY}/{PLUGIN_UNIT}",
        "sysusers.d/pinfold.conf": "/etc/sysusers.d/pinfold.conf",
        "tmpfiles.d/pinfold.conf": "/etc/tmpfiles.d/pinfold.conf",
    }
)
# Below /usr/local/share, with the number of parent directories that the bundle's installer may have created.
_SHARED_LINKS = frozendict(
    {
        "man/man1/pinfold.1": 1,
        "bash-completion/completions/pinfold": 2,
        "zsh/site-functions/_pinfold": 2,
        "fish/vendor_completions.d/pinfold.fish": 2,
    }
)
_VENV_FILES = (
    "pyvenv.cfg",
    ".gitignore",
    "lib64",
    "bin/python",
    "bin/python3*",
    "bin/[Aa]ctivate",
    "bin/[Aa]ctivate.*",
)
_VENV_DIRECTORIES = ("include/python3*", "include", "lib/python3*/site-packages")
# An upgrade with pip takes these out of pip's list of files. See `pinfold.pins.inhibitor_links`.
_LINK_TARGETS = ("pinfold/__init__.py", "agent/node/state/holds.py")
_VENV_DISTRIBUTIONS = ("pip", "setuptools")
_ONLY_WITH_THE_PACKAGE = f"""\
# Written by the Debian package, because this unit in /etc stays after `apt remove pinfold`.
[Unit]
ConditionFileIsExecutable={PACKAGED_PROGRAM}
"""


@dataclass(frozen=True, slots=True)
class Environment:
    """A bundle or a virtual environment with pinfold, in the host's directory `prefix`."""

    host: Host
    prefix: str

    @property
    def program(self) -> Path:
        """The `pinfold` command of this environment."""
        return self.host.path(self.prefix) / "bin/pinfold"

    @property
    def is_taken_over(self) -> bool:
        """Whether the Debian package has replaced the command."""
        return read_link(self.program) == PACKAGED_PROGRAM

    def list_edited_copies(self) -> list[Path]:
        """Return the unit, sysusers and tmpfiles files in /etc that differ from those in the environment."""
        paths = {name: self.host.path(copy) for name, copy in COPIES.items()}
        return [path for name, path in paths.items() if path.is_file() and not self._is_unchanged(name)]

    def take_over(self) -> Iterator[Step]:
        """Yield the steps that make the Debian package replace this installation.

        The environment stays, because running commands and other programs may use it. Its command becomes a link.
        """
        for unit in (UNIT, PLUGIN_UNIT):
            copy = self.host.path(COPIES[unit])
            packaged = f"{PACKAGED_UNIT_DIRECTORY}/{unit}"
            if copy in self.list_edited_copies():
                drop_in = copy.with_name(f"{unit}.d") / "debian-package.conf"
                yield Step(f"write {drop_in}", partial(_write, drop_in, _ONLY_WITH_THE_PACKAGE))
            else:
                for link in self.host.list_enablement_links(unit):
                    yield Step(f"link {link} to {packaged}", partial(replace_link, link, packaged))
        yield Step(f"link {self.program} to {PACKAGED_PROGRAM}", partial(replace_link, self.program, PACKAGED_PROGRAM))
        yield from self._delete_copies_and_shared_links()

    def remove(self) -> Iterator[Step]:
        """Yield the steps that delete this installation.

        After a takeover, the two links to the package's command stay until the package is purged.
        """
        if not self.is_taken_over:
            yield from self._delete_copies_and_shared_links()
            if read_link(link := self.host.path(COMMAND_LINK)) == f"{self.prefix}/bin/pinfold":
                yield from deletions([link])
        yield Step(f"delete pinfold's files in {self.host.path(self.prefix)}", self._delete_environment)

    def _is_unchanged(self, name: str) -> bool:
        original = read_text(self.host.path(self.prefix) / "share/pinfold/systemd" / name)
        copy = read_text(self.host.path(COPIES[name]))
        return bool(copy) and copy == original.replace(f"{DEFAULT_PREFIX}/", f"{self.prefix}/")

    def _delete_copies_and_shared_links(self) -> Iterator[Step]:
        for name, copy in COPIES.items():
            if self._is_unchanged(name):  # of the three directories, systemd lacks only /etc/sysusers.d
                yield from deletions([self.host.path(copy)], prune=int(name.startswith("sysusers.d/")))
        for name, prune in _SHARED_LINKS.items():
            if read_link(link := self.host.path("/usr/local/share") / name) == f"{self.prefix}/share/{name}":
                yield from deletions([link], prune)

    def _delete_environment(self) -> None:
        top = self.host.path(self.prefix).resolve()
        kept = {top / "bin/pinfold"} if self.is_taken_over else set()
        delete_files(top, list_contents(top).files - kept)


@dataclass(frozen=True, slots=True)
class Contents:
    """What an environment contains.

    files: those of pinfold, and also those of its dependencies and of the environment unless it has other programs.
    other_programs: the names of the Python distributions that pinfold does not need.
    """

    files: set[Path]
    other_programs: set[str]


def is_environment(top: Path) -> bool:
    """Return whether a directory is a virtual environment, or has the tree of the offline bundle."""
    return (top / "pyvenv.cfg").is_file() or (top / "site-packages").is_dir()


def list_contents(top: Path) -> Contents:
    """Return the contents of the environment in `top`, a path without links."""
    sites = {str(path.resolve()) for path in top.glob("lib/python3*/site-packages")}
    installed = [(_normalize(each.metadata.get("Name", "")), each) for each in distributions(path=sorted(sites))]
    names = {name for name, _ in installed}
    others = names - {*_find_dependencies("pinfold", dict(installed)), *_VENV_DISTRIBUTIONS}
    files = {Path(site, name) for site in sites for name in _LINK_TARGETS}
    for name, each in installed:
        if name == "pinfold" or not others:
            files |= {Path(os.path.normpath(str(file.locate()))) for file in each.files or ()}
    files |= {*path.parent.glob(f"__pycache__/{path.stem}.*.pyc") for path in files if path.suffix == ".py"}
    if not others:
        files |= {*top.glob(pattern) for pattern in _VENV_FILES}
    return Contents(files, others)


def delete_files(top: Path, files: Set[Path]) -> None:
    """Delete those of these files that are below `top`, and the directories that are then empty. Raises OSError."""
    for path in files:
        if path.is_relative_to(top):
            path.unlink(missing_ok=True)
    directories = set() if (top / "pyvenv.cfg").exists() else {*top.glob(pattern) for pattern in _VENV_DIRECTORIES}
    directories |= {*path.parents for path in (*files, *directories)}
    for directory in sorted(directories, reverse=True):
        if directory.is_relative_to(top):
            with suppress(OSError):  # it has other files
                directory.rmdir()


def find_environment(host: Host) -> Environment | None:
    """Return the environment that pinfold is installed in, if there is one.

    A link in /usr/local/bin is not enough, because it may lead to a developer's environment.
    """
    started = re.findall(r"^ExecStart=(/\S+)/bin/pinfold ", read_text(host.path(COPIES[UNIT])), re.MULTILINE)
    linked = Environment(host, read_link(host.path(COMMAND_LINK)).removesuffix("/bin/pinfold"))
    for prefix in (*started, *([linked.prefix] if linked.is_taken_over else []), DEFAULT_PREFIX):
        found = Environment(host, prefix)
        if is_environment(host.path(prefix)) and os.path.lexists(found.program):
            return found
    return None


def _find_dependencies(name: str, installed: Mapping[str, Distribution]) -> set[str]:
    """Return a distribution's name, and the names of the installed distributions that it needs at run time."""
    found, pending = set(), [name]
    while pending:
        if (name := pending.pop()) in installed and name not in found:
            found.add(name)
            needed = (each for each in installed[name].requires or () if not re.search(r"extra == .(?!socks)", each))
            pending += [_normalize(re.split(r"[^\w.-]", each)[0]) for each in needed]
    return found


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(text, encoding="utf-8")

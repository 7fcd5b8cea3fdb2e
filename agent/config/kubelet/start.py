"""How the kubelet of this node is started: the command line of its process or, while it does not run, of its systemd unit."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from agent.config.kubelet.flags import KubeletFlags, parse_kubelet_flags

MAX_BYTES = 1 << 20
DEFAULT_ROOT = "/var/lib/kubelet"
_KUBELET = "kubelet"
_HOSTS = ("kubelite", "k3s-server", "k3s-agent")  # programs with a kubelet inside; it gets what --kubelet-arg says
_UNITS = ("kubelet.service", "k3s.service", "k3s-agent.service")
_UNIT_FOLDERS = (
    "etc/systemd/system",
    "run/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
)


@dataclass(frozen=True, slots=True)
class KubeletStart:
    """origin: the process or the unit. root, cwd: where its absolute and its relative paths begin. runs: it does so now.

    flags: None where the command line cannot be read. embedded: it is part of another program, which may give it more flags.
    """

    origin: str
    root: Path
    cwd: Path
    runs: bool
    flags: KubeletFlags | None = None
    embedded: bool = False

    @property
    def complete(self) -> bool:
        """Whether its flags are known, all of them."""
        return self.flags is not None and not self.embedded

    def path(self, text: str) -> Path:
        """A path of its command line as this process sees it."""
        return self.root / text.lstrip("/") if text.startswith("/") else self.cwd / text


def reachable(path: Path) -> bool:
    """Whether a path exists and this process may go there. `Path.exists` raises where it may not."""
    return os.path.exists(path)  # noqa: PTH110


def kubelet_start(root: Path, directory: Path) -> KubeletStart | None:
    """root: the directory with proc/ and etc/. directory: the kubelet's own, by which it is told from those of other nodes.

    None where no kubelet runs and no unit starts one.
    """
    return running_kubelet(root / "proc", directory) or _of_unit(root, directory)


def running_kubelet(proc: Path, directory: Path) -> KubeletStart | None:
    """The kubelet that uses this directory, on its own or inside a distribution's server.

    Kubelets of other nodes may run on the same machine, each in a container with directories of its own, as those of kind do.
    """
    for process in sorted(proc.glob("[0-9]*")):
        name = _read(process / "comm").strip()
        if name != _KUBELET and name not in _HOSTS:
            continue
        words = _read(process / "cmdline").split("\0")
        embedded = name != _KUBELET
        flags = parse_kubelet_flags(_own(words[1:], embedded=embedded)) if any(words) else None
        # These links need CAP_SYS_PTRACE, which the unit of pinfold does not give.
        root, cwd = (each if reachable(each) else proc.parent for each in (process / "root", process / "cwd"))
        start = KubeletStart(f"process {process.name}", root, cwd, True, flags, embedded)
        if _may_use(process, start, directory):
            return start
    return None


def _may_use(process: Path, start: KubeletStart, directory: Path) -> bool:
    """Whether this is its directory; also where that cannot be seen."""
    named = start.flags.root_dir if start.flags is not None else ""
    try:
        return (process / "root" / (named or DEFAULT_ROOT).lstrip("/")).samefile(directory)
    except OSError:
        return True


def _own(words: Sequence[str], *, embedded: bool) -> Sequence[str]:
    """What the kubelet itself gets. embedded: in a server with its own flags, and --kubelet-arg=NAME=VALUE."""
    given = [] if embedded else list(words)
    left = iter(words)
    for word in left:
        name, found, text = word.partition("=")
        if name == "--kubelet-arg":
            given.append(f"--{text if found else next(left, '')}")
    return given


def _of_unit(root: Path, directory: Path) -> KubeletStart | None:
    for name in _UNITS:
        words = _command(root, name)
        programs = [number for number, word in enumerate(words) if word.rpartition("/")[2] in (_KUBELET, "k3s")]
        if not programs:
            continue
        embedded = words[programs[0]].rpartition("/")[2] != _KUBELET
        flags = parse_kubelet_flags(_own(words[programs[0] + 1 :], embedded=embedded))
        start = KubeletStart(name, root, root, False, flags, embedded)
        here = start.path(flags.root_dir or DEFAULT_ROOT)
        if here == directory or (reachable(here) and reachable(directory) and here.samefile(directory)):
            return start
    return None


# --- systemd's files, as far as a kubelet's unit needs them (systemd.service(5), systemd.exec(5)) ---


def _command(root: Path, unit: str) -> list[str]:
    """The words of a unit's ExecStart=, with its variables filled in; none where there is no such unit."""
    commands: list[str] = []
    plain: dict[str, str] = {}
    files: list[str] = []
    for path in _unit_files(root, unit):
        for key, value in _settings(_read(path)):
            lists = {"ExecStart": commands, "EnvironmentFile": files}
            if key == "Environment":
                plain = {**plain, **_assignments(_words(value))} if value else {}
            elif key in lists:
                lists[key][:] = [*lists[key], value] if value else []
    if not commands:
        return []
    variables = dict(plain)
    for name in files:
        variables |= _assignments(_environment(_read(root / name.lstrip("-/"))))
    return [part for word in _words(commands[0]) for part in _filled(word, variables)]


def _unit_files(root: Path, unit: str) -> Iterator[Path]:
    """The unit's file and its drop-ins, in the order in which they count."""
    folders = [root / folder for folder in _UNIT_FOLDERS]
    main = next((path for folder in folders if reachable(path := folder / unit)), None)
    if main is None:
        return
    yield main
    drop_ins: dict[str, Path] = {}
    for folder in folders:
        for path in (folder / f"{unit}.d").glob("*.conf"):
            drop_ins.setdefault(path.name, path)
    yield from (drop_ins[name] for name in sorted(drop_ins))


def _settings(text: str) -> Iterator[tuple[str, str]]:
    section = ""
    for line in _lines(text):
        if line.startswith("["):
            section = line
        elif section == "[Service]" and "=" in line:
            key, _, value = line.partition("=")
            yield key.strip(), value.strip()


def _lines(text: str) -> Iterator[str]:
    """Whole lines: comments are left out, and a backslash at the end goes on with the next."""
    kept = (line for line in text.splitlines() if not line.lstrip().startswith(("#", ";")))
    for line in re.sub(r"\\(\n|$)", " ", "\n".join(kept)).splitlines():
        if line.strip():
            yield line.strip()


def _environment(text: str) -> Iterator[str]:
    for line in _lines(text):
        name, _, value = line.partition("=")
        quoted = value[:1] in ("'", '"')
        yield f"{name.strip()}={' '.join(_words(value)) if quoted else value}"


def _assignments(words: Iterator[str] | Sequence[str]) -> Mapping[str, str]:
    return {name: value for name, found, value in (word.partition("=") for word in words) if found}


def _words(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError:  # a quote without its other half, with which systemd does not start the unit either
        return []


def _filled(word: str, variables: Mapping[str, str]) -> list[str]:
    """$NAME alone becomes as many words as its value has, ${NAME} a part of this one."""
    if alone := re.fullmatch(r"\$(\w+)", word):
        return _words(variables.get(alone[1], ""))
    return [re.sub(r"\$\{(\w+)\}", lambda found: variables.get(found[1], ""), word)]


def _read(path: Path) -> str:
    try:
        with path.open("rb") as stream:
            return stream.read(MAX_BYTES).decode(errors="replace")
    except OSError:
        return ""

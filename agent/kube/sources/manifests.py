"""The `manifests` source: a directory of static-pod files. Only files that have changed are read again.

A broken file is named and skipped while the others go on. A file that has become unreadable keeps its last pods: only its removal
ends them. A file that is being written may be sound but short, so a missing or replaced pod counts once two reads agree.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from agent.formats.documents import MAX_BYTES
from agent.formats.manifests import decode_manifests
from agent.policy.feature_gates import FeatureGates
from agent.policy.reconcile.observation import DesiredPod

SUFFIXES = (".yaml", ".yml", ".json")
_BACKUPS = ("~", ".bak", ".swp", ".orig", ".old", ".tmp", ".rpmsave", ".rpmnew", ".dpkg-old", ".dpkg-dist", ".dpkg-new")
MAX_FILES = 4096  # a directory with more is a mistake, and reading it would stall the loop

_Signature = tuple[int, int, int, int]  # inode, size, times of the last write and of the last change
_UNREADABLE: _Signature = (0, 0, 0, 0)
_READ_AGAIN: _Signature = (-1, -1, -1, -1)


@dataclass(frozen=True, slots=True)
class Listing:
    """The pods of the directory."""

    pods: tuple[DesiredPod, ...] = ()
    problems: tuple[str, ...] = ()  # "FILE[:LINE]: what is wrong", one per fault
    notes: tuple[str, ...] = ()  # keys of pods that have no effect; the pods run
    readable: bool = True  # False where the directory itself cannot be listed; then pods are the last known ones


@dataclass(slots=True)
class _File:
    """One manifest file."""

    signature: _Signature  # of the content that counts
    pods: tuple[DesiredPod, ...] = ()
    problems: tuple[str, ...] = ()
    seen: _Signature = _UNREADABLE  # of the content that was read last


@dataclass(slots=True)
class ManifestDirectory:
    """One directory."""

    path: Path
    gates: FeatureGates = field(default_factory=FeatureGates)  # for defaulting
    on_device: bool = (
        False  # whether it was last seen on a disk of this machine, and not on another one's that may be away
    )
    _files: dict[str, _File] = field(default_factory=dict)
    _last: Listing = field(default_factory=Listing)
    _passed_over: tuple[str, ...] = ()
    _ignored: tuple[str, ...] = ()  # files that hold pods, and are not read for their names
    _others: dict[str, tuple[_Signature, bool]] = field(default_factory=dict)  # whether each of these holds a pod

    def list(self) -> Listing:
        """The pods in file name order. Never raises for a single file."""
        passed_over, ignored = self._passed_over, self._ignored
        try:
            found = self._found()
        except OSError as error:
            make = " (make it, or name another in sources.manifests.path)" if error.errno == errno.ENOENT else ""
            problem = f"{_shown(self.path)}: {error.strerror}{make}; pods known from there are kept"
            return Listing(self._last.pods, (problem,), readable=False)
        changed = found.keys() != self._files.keys() or any(
            self._files[name].signature != signature for name, signature in found.items()
        )
        same = (passed_over, ignored) == (self._passed_over, self._ignored)
        if not changed and same and not self._last.problems:
            return self._last
        self._files = {name: self._read(name, signature) for name, signature in found.items()}
        files = self._files.values()
        problems = [text for file in files for text in file.problems]
        self._last = Listing(
            tuple(pod for file in files for pod in file.pods),
            (*problems, *self._passed_over, *self._named_twice()),
            (*self._without_effect(), *self._ignored),
        )
        return self._last

    def _found(self) -> Mapping[str, _Signature]:
        found: dict[str, _Signature] = {}
        passed_over: list[str] = []
        self.on_device = os.major(self.path.stat().st_dev) != 0
        with os.scandir(self.path) as entries:
            files = sorted(
                (each for each in entries if each.name[0] != "." and not each.name.endswith(_BACKUPS)),
                key=lambda each: each.name,
            )
        self._ignored = tuple(self._unread([each for each in files if not each.name.lower().endswith(SUFFIXES)]))
        files = [each for each in files if each.name.lower().endswith(SUFFIXES)]
        if len(files) > MAX_FILES:  # what is known stays: a file more must not end the pods of another
            files.sort(key=lambda each: each.name not in self._files)
            passed_over.append(
                f"{_shown(self.path)}: {len(files) - MAX_FILES} files are not read, {MAX_FILES} are the most"
            )
        for each in sorted(files[:MAX_FILES], key=lambda each: each.name):
            try:
                facts = each.stat()
            except OSError:  # gone between listing and looking, or a dangling link: _read names what is still there
                found[each.name] = _UNREADABLE
                continue
            if stat.S_ISREG(facts.st_mode):
                found[each.name] = (facts.st_ino, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns)
            else:  # a FIFO or a device would block the loop
                passed_over.append(f"{_shown(self.path / each.name)}: is not a file")
        self._passed_over = tuple(passed_over)
        return found

    def _unread(self, entries: Iterable[os.DirEntry[str]]) -> Iterable[str]:
        """What a kubelet would read, or people think is read: files with pods under other names, directories with such files."""
        known, self._others = self._others, {}
        for each in entries:
            path = self.path / each.name
            try:
                facts = each.stat()
                signature = (facts.st_ino, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns)
                if each.is_dir():
                    if any(inside.name.lower().endswith(SUFFIXES) for inside in path.iterdir()):
                        yield f"{_shown(path)}: directories in this one are not read; move their files up"
                    continue
                if not each.is_file() or facts.st_size > MAX_BYTES:
                    continue
                before = known.get(each.name)
                holds_pods = before[1] if before and before[0] == signature else bool(_pods_in(path))
            except OSError:
                continue
            self._others[each.name] = (signature, holds_pods)
            if holds_pods:
                yield f"{_shown(path)}: holds a pod and is not read; let its name end in .yaml"

    def _read(self, name: str, signature: _Signature) -> _File:
        before = self._files.get(name)
        if before is not None and before.signature == signature:
            return before
        path = self.path / name
        try:
            with path.open("rb") as stream:
                data = stream.read(MAX_BYTES + 1)
        except OSError as error:
            kept = before.pods if before is not None else ()
            return _File(_UNREADABLE, kept, (f"{_shown(path)}: {error.strerror}",))
        found = decode_manifests(data, _shown(path), gates=self.gates)
        problems = tuple(f"{problem} ({problem.hint})" for problem in found.problems)
        if not found.pods and not problems:
            passed_over = "; ".join(f"{each} ({each.hint})" for each in found.passed_over)
            problems = (
                passed_over or f"{_shown(path)}: holds no pod (remove the file to end the pods that run from it)",
            )
        if before is None:
            return _File(signature, found.pods, problems, signature)
        if before.seen != signature and (ended := _ended(before.pods, found.pods)):
            others = (each for each in found.pods if each.pod.namespaced_name not in ended)
            return _File(_READ_AGAIN, (*others, *ended.values()), problems, signature)
        # half-written, or a mistake in an edit: what ran from this file goes on until the file says otherwise
        names = {each.pod.namespaced_name for each in found.pods}
        earlier = (each for each in before.pods if problems and each.pod.namespaced_name not in names)
        return _File(signature, (*found.pods, *earlier), problems, signature)

    def _without_effect(self) -> Iterable[str]:
        for name, file in self._files.items():
            for pod in file.pods:
                for each in pod.findings:
                    where = f"{_shown(self.path / name)}: pod {pod.pod.namespaced_name}"
                    yield f"{where}: {each.path}: {each.message} ({each.advice})"

    def _named_twice(self) -> Iterable[str]:
        first: dict[str, str] = {}
        for name, file in self._files.items():
            for each in file.pods:
                other = first.setdefault(each.pod.namespaced_name, name)
                if other != name:
                    where = f"{_shown(self.path / name)}:{each.line}: pod {each.pod.namespaced_name} is in"
                    yield f"{where} {_shown(Path(other))} too (rename one, or remove one file)"


def _ended(before: Iterable[DesiredPod], now: Iterable[DesiredPod]) -> dict[str, DesiredPod]:
    """The pods that the new content would end, by name: they are missing, or another has their name."""
    fingerprints = {each.pod.namespaced_name: each.fingerprint for each in now}
    return {
        each.pod.namespaced_name: each
        for each in before
        if fingerprints.get(each.pod.namespaced_name) != each.fingerprint
    }


def _pods_in(path: Path) -> tuple[DesiredPod, ...]:
    return decode_manifests(path.read_bytes(), "").pods


def _shown(path: Path) -> str:
    """A path for messages: file names need not be text."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")

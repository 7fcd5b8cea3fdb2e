"""The `manifests` pod source: a directory of static pod files. Only changed files are re-read.

An invalid file is reported and skipped without affecting the others. If a file becomes unreadable, its pods are kept
until the file is removed. A partially written file may be valid but incomplete, so a pod counts as removed or replaced
only after two reads give the same result.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from pinfold.model.problems import UNKNOWN_POD, Problem, ProblemKind, advise, describe_failure
from pinfold.model.queue import QUEUE_LABEL
from pinfold.pods.desired import DesiredPod
from pinfold.pods.lint.metadata import METADATA_RULES
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.pods.cpu_preferences import valid_preferences
from pinfold.support.file_sizes import FileTooLargeError, check_file_size
from pinfold.support.parsing.documents import MAX_BYTES
lazy from pinfold.pods.formats.manifest_findings import is_manifest_problem, lint_manifest
lazy from pinfold.pods.formats.manifests import decode_manifests

SUFFIXES = (".yaml", ".yml", ".json")
_BACKUPS = ("~", ".bak", ".swp", ".orig", ".old", ".tmp", ".rpmsave", ".rpmnew", ".dpkg-old", ".dpkg-dist", ".dpkg-new")
MAX_FILES = 4096  # more files than this indicate a misconfiguration, and reading them would stall the loop

type _Signature = tuple[int, int, int, int]  # inode, size, mtime, ctime
_UNREADABLE: _Signature = (0, 0, 0, 0)
_READ_AGAIN: _Signature = (-1, -1, -1, -1)


@dataclass(frozen=True, slots=True)
class ManifestListing:
    """The pods and problems found in the manifest directory."""

    pods: tuple[DesiredPod, ...] = ()
    problems: tuple[Problem, ...] = ()  # "FILE[:LINE]: message", one per error
    notes: tuple[Problem, ...] = ()  # lint findings, and files that are ignored; neither holds back a pod
    readable: bool = True  # False if the directory cannot be listed; `pods` then has the last known pods
    files: Mapping[str, str] = field(default=frozendict(), compare=False)  # each pod's path, by "namespace/name"


@dataclass(slots=True)
class _CachedManifestFile:
    """The cached content of one manifest file."""

    signature: _Signature  # the signature of the content that is in effect
    pods: tuple[DesiredPod, ...] = ()
    problems: tuple[Problem, ...] = ()
    seen: _Signature = _UNREADABLE  # the signature of the content that was read last
    findings: list[Problem] | None = None  # None until its pods have been linted


@dataclass(slots=True)
class ManifestDirectory:
    """A directory of pod manifests, with a cache of the parsed files."""

    path: Path
    gates: FeatureGates = field(default_factory=FeatureGates)  # for defaulting
    queue_label: str = QUEUE_LABEL
    locate_device: Callable[[DesiredPod], DesiredPod] = lambda pod: pod  # resolves a `near=` preference
    on_device: bool = False  # whether it was last seen on a local block device, not on a network file system
    _files: dict[str, _CachedManifestFile] = field(default_factory=dict)
    _last: ManifestListing = field(default_factory=ManifestListing)
    _near: list[DesiredPod] = field(default_factory=list)  # the pods whose device was not found
    _skipped: tuple[Problem, ...] = ()
    _ignored: tuple[Problem, ...] = ()  # files that contain pods but are ignored because of their names
    # for other files: whether each contains a pod
    _others: dict[str, tuple[_Signature, bool]] = field(default_factory=dict)

    def list_pods(self) -> ManifestListing:
        """Return the directory's pods in file name order. An invalid file is reported as a problem and raises no exception."""
        passed_over, ignored = self._skipped, self._ignored
        try:
            found = self._scan_directory()
        except OSError as error:
            make = " (create it, or change sources.manifests.path)" if error.errno == errno.ENOENT else ""
            problem = (
                f"{_display_path(self.path)}: {error.strerror}{make}; pods from this directory keep their allocations"
            )
            return ManifestListing(self._last.pods, (Problem(problem),), readable=False)
        changed = found.keys() != self._files.keys() or any(
            self._files[name].signature != signature for name, signature in found.items()
        )
        same = (passed_over, ignored) == (self._skipped, self._ignored)
        if not changed and same and not self._last.problems and not self._has_found_a_device():
            return self._last
        self._files = {name: self._read(name, signature) for name, signature in found.items()}
        files = self._files.values()
        problems: list[Problem] = []
        paths: dict[str, str] = {}
        for name, file in self._files.items():
            pods = [desired.pod.namespaced_name for desired in file.pods]
            problems += (problem.with_pods(pods) for problem in file.problems)
            for pod in pods:
                paths.setdefault(pod, _display_path(self.path / name))
        self._last = ManifestListing(
            tuple(self.locate_device(pod) for file in files for pod in file.pods),
            (*problems, *self._skipped, *self._duplicate_pod_errors()),
            (*self._list_findings(), *self._ignored),
            files=paths,
        )
        self._near = [
            pod for pod in self._last.pods if (wanted := valid_preferences(pod.pod)).device and wanted.numa_node is None
        ]
        return self._last

    def _has_found_a_device(self) -> bool:
        """Return whether a missing device has appeared, as a network interface can long after a boot."""
        return any(self.locate_device(pod) != pod for pod in self._near)

    def _scan_directory(self) -> Mapping[str, _Signature]:
        found: dict[str, _Signature] = {}
        passed_over: list[Problem] = []
        self.on_device = os.major(self.path.stat().st_dev) != 0
        with os.scandir(self.path) as entries:
            files = sorted(
                (each for each in entries if each.name[0] != "." and not each.name.endswith(_BACKUPS)),
                key=lambda each: each.name,
            )
        self._ignored = tuple(
            self._ignored_file_warnings([each for each in files if not each.name.lower().endswith(SUFFIXES)])
        )
        files = [each for each in files if each.name.lower().endswith(SUFFIXES)]
        if len(files) > MAX_FILES:  # prefer known files, so that an extra file cannot terminate the pods of another
            files.sort(key=lambda each: each.name not in self._files)
            passed_over.append(
                _describe_file(
                    self.path, f"more than {MAX_FILES} files; {len(files) - MAX_FILES} ignored", "remove some"
                )
            )
        for each in sorted(files[:MAX_FILES], key=lambda each: each.name):
            try:
                facts = each.stat()
            except OSError:  # removed since the scan, or a dangling symlink: `_read` reports it if it still exists
                found[each.name] = _UNREADABLE
                continue
            if stat.S_ISREG(facts.st_mode):
                found[each.name] = (facts.st_ino, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns)
            else:  # a FIFO or a device would block the loop
                passed_over.append(_describe_file(self.path / each.name, "is not a regular file", "remove it"))
        self._skipped = tuple(passed_over)
        return found

    def _ignored_file_warnings(self, entries: Iterable[os.DirEntry[str]]) -> Iterable[Problem]:
        """Yield warnings about ignored manifests: files with an unsupported extension, and files in subdirectories.

        Users may expect these files to be read, because the kubelet accepts any extension.
        """
        known, self._others = self._others, {}
        for each in entries:
            path = self.path / each.name
            try:
                facts = each.stat()
                signature = (facts.st_ino, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns)
                if each.is_dir():
                    if any(inside.name.lower().endswith(SUFFIXES) for inside in path.iterdir()):
                        yield _describe_file(
                            path, "subdirectories are ignored", "move the files to the manifest directory"
                        )
                    continue
                if not each.is_file() or facts.st_size > MAX_BYTES:
                    continue
                before = known.get(each.name)
                holds_pods = before[1] if before and before[0] == signature else bool(_read_pods_from_file(path))
            except OSError:
                continue
            self._others[each.name] = (signature, holds_pods)
            if holds_pods:
                yield _describe_file(path, "contains a pod but is ignored", "rename it to end in .yaml")

    def _read(self, name: str, signature: _Signature) -> _CachedManifestFile:
        before = self._files.get(name)
        if before is not None and before.signature == signature:
            return before
        path = self.path / name
        try:
            check_file_size(path, MAX_BYTES)
            with path.open("rb") as stream:
                data = stream.read(MAX_BYTES + 1)
        except OSError as error:
            kept = before.pods if before is not None else ()
            remedy = "split it into several files" if isinstance(error, FileTooLargeError) else "make it readable"
            return _CachedManifestFile(_UNREADABLE, kept, (_describe_file(path, str(error.strerror), remedy),))
        shown = _display_path(path)
        found = decode_manifests(data, shown, gates=self.gates, queue_label=self.queue_label)
        errors = found.problems if found.pods or found.problems else found.passed_over
        problems = tuple(
            Problem(str(error), ProblemKind.MANIFESTS, [error.pod], files=[shown], remedy=error.hint)
            for error in errors
        )
        if not found.pods and not problems:
            remedy = "remove the file to terminate its pods"
            problems = (
                Problem(
                    f"{shown}: contains no pod", ProblemKind.MANIFESTS, [UNKNOWN_POD], files=[shown], remedy=remedy
                ),
            )
        if before is None:
            return _CachedManifestFile(signature, found.pods, problems, signature)
        if before.seen != signature and (ended := _find_removed_pods(before.pods, found.pods)):
            others = (each for each in found.pods if each.pod.namespaced_name not in ended)
            return _CachedManifestFile(_READ_AGAIN, (*others, *ended.values()), problems, signature)
        # a partial write or a bad edit: keep the file's previous pods until it is valid again
        names = {each.pod.namespaced_name for each in found.pods}
        earlier = (each for each in before.pods if problems and each.pod.namespaced_name not in names)
        return _CachedManifestFile(signature, (*found.pods, *earlier), problems, signature)

    def _list_findings(self) -> Iterable[Problem]:
        for name, file in self._files.items():
            if file.findings is None:
                file.findings = [*self._lint(pod, name) for pod in file.pods]
            yield from file.findings

    def _lint(self, desired: DesiredPod, file_name: str) -> Iterable[Problem]:
        pod_name = desired.pod.namespaced_name
        where = f"{_display_path(self.path / file_name)}: pod {pod_name}"
        try:
            findings = list(filter(is_manifest_problem, lint_manifest(desired, self.gates)))
        except Exception as error:  # noqa: BLE001 - the pod is pinned without its warnings
            yield describe_failure(f"{where}: its manifest is not checked", error).with_pods([pod_name])
            return
        for finding in findings:
            text = f"{where}: {finding.path}: {finding.message} ({finding.advice})"
            kind = ProblemKind.POD_METADATA if finding.rule in METADATA_RULES else ProblemKind.MANIFESTS
            yield Problem(text, kind, [pod_name], remedy=finding.advice)

    def _duplicate_pod_errors(self) -> Iterable[Problem]:
        first: dict[str, str] = {}
        for name, file in self._files.items():
            for each in file.pods:
                other = first.setdefault(each.pod.namespaced_name, name)
                if other != name:
                    where = f"{_display_path(self.path / name)}:{each.line}: pod {each.pod.namespaced_name} is also defined in"
                    yield Problem(
                        f"{where} {_display_path(Path(other))}",
                        ProblemKind.MANIFESTS,
                        [each.pod.namespaced_name],
                        files=[_display_path(self.path / name), _display_path(self.path / other)],
                        remedy="rename one pod, or remove one file",
                    )


def _describe_file(path: Path, text: str, remedy: str) -> Problem:
    """Return the problem of a file or directory whose pods are not read."""
    shown = _display_path(path)
    return advise(f"{shown}: {text}", remedy, ProblemKind.MANIFESTS, [UNKNOWN_POD], [shown])


def _find_removed_pods(old_pods: Iterable[DesiredPod], new_pods: Iterable[DesiredPod]) -> dict[str, DesiredPod]:
    """Return the pods that the new file content removes or replaces, keyed by name."""
    fingerprints = {each.pod.namespaced_name: each.fingerprint for each in new_pods}
    return {
        each.pod.namespaced_name: each
        for each in old_pods
        if fingerprints.get(each.pod.namespaced_name) != each.fingerprint
    }


def _read_pods_from_file(path: Path) -> tuple[DesiredPod, ...]:
    return decode_manifests(path.read_bytes(), "").pods


def _display_path(path: Path) -> str:
    """Format a path for messages, escaping bytes that are not valid UTF-8."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")

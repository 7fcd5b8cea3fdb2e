"""Reuses what was derived from cgroup files for as long as the files have the same content.

Every file is still read in every period. Only the parsing and comparing is saved, which costs as much as the system calls.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, cast

from pinfold.enforcement.cgroups.files import CgroupFiles

_PROCESS_LISTS = ("/cgroup.procs", "/cgroup.threads")


class _Read(NamedTuple):
    """One read, which `operation(path)` repeats. The outcome is its result, or the errno of its failure."""

    operation: Callable[[str], object]
    path: str
    outcome: object


class RecordingCgroupFiles:
    """Cgroup file operations whose reads `reuse_if_unchanged` can record and repeat."""

    def __init__(self, files: CgroupFiles) -> None:
        self._files = files
        self._recording: list[_Read] | None = None
        self._last: tuple[object, list[_Read], object] | None = None  # inputs, reads and result

    def read(self, path: str) -> str:
        if self._recording is not None and path.endswith(_PROCESS_LISTS):
            return self._run(self._files.read, path, self._has_content, bool)
        return self._run(self._files.read, path, self._files.read, str)

    def children(self, path: str) -> list[str]:
        return self._run(self._files.children, path, self._files.children, list)

    def write(self, path: str, text: str) -> None:
        self._files.write(path, text)

    def mkdir(self, path: str) -> None:
        self._files.mkdir(path)

    def rmdir(self, path: str) -> None:
        self._files.rmdir(path)

    def reuse_if_unchanged[T](self, inputs: object, derive: Callable[[], T]) -> T:
        """Return the previous call's result if `inputs` and everything that it read are unchanged; otherwise call `derive`.

        derive: may depend only on `inputs` and on its reads. Of a list of processes, it may use only whether it is empty.
        """
        if self._last is not None and self._last[0] == inputs and _have_same_outcomes(self._last[1]):
            return cast(T, self._last[2])
        self._last, self._recording = None, []
        try:
            result = derive()
            self._last = inputs, self._recording, result
        finally:
            self._recording = None
        return result

    def _has_content(self, path: str) -> bool:
        return bool(self._files.read(path))

    def _run[T](
        self,
        operation: Callable[[str], T],
        path: str,
        repeat: Callable[[str], object],
        outcome: Callable[[Any], object],
    ) -> T:
        if (recording := self._recording) is None:
            return operation(path)
        try:
            result = operation(path)
        except OSError as error:
            recording.append(_Read(repeat, path, error.errno))
            raise
        recording.append(_Read(repeat, path, outcome(result)))
        return result


def _have_same_outcomes(reads: Iterable[_Read]) -> bool:
    for operation, path, expected in reads:
        try:
            outcome = operation(path)
        except OSError as error:
            outcome = error.errno
        if outcome != expected or type(outcome) is not type(expected):  # True equals EPERM
            return False
    return True

"""Reads and parses the small files of a sysfs tree, with a size limit, and records a warning for every invalid file.

`cpus`, `caches`, `numa` and `devices` interpret the files. No other code reads the topology from /sys or /proc.
"""

import errno
import os
import re
from collections.abc import Callable
from pathlib import Path

from pinfold.errors import AgentError
from pinfold.model.cpuset import MAX_CPUS, CPUListError, CPUSet

MAX_FILE_BYTES = 1 << 20  # the longest real file is a cpumap of MAX_CPUS bits: 2.3 kB
_ABSENT = {errno.ENOENT, errno.ENOTDIR, errno.ENODEV, errno.ENXIO}  # the last two: the CPU went offline while we read
_NUMBER = re.compile(r"[+-]?\d{1,18}", re.ASCII)
_HEX_WORD = re.compile(r"[0-9a-fA-F]{1,8}", re.ASCII)
_CPU_IN_PATH = re.compile(r"\bcpu(\d+)\b", re.ASCII)


class SysfsError(AgentError):
    """A sysfs file is unreadable, or the tree does not describe a machine. The message contains the full path."""

    hint = "run as a user who can read this file, or set --sysroot to the directory that contains sys/ and proc/"


class SysfsWarnings:
    """The warnings collected while reading sysfs: one line per kind of anomaly, with the affected CPUs."""

    def __init__(self) -> None:
        self._cpus: dict[str, int] = {}

    def add(self, text: str, cpus: CPUSet | None = None) -> None:
        """Add a warning. Warnings with the same text are merged into one line that lists all their CPUs."""
        self._cpus[text] = self._cpus.get(text, 0) | (cpus or CPUSet()).mask

    def lines(self) -> tuple[str, ...]:
        """Return the warnings in the order in which they were first added."""
        return tuple(f"{text}: CPUs {CPUSet(mask)}" if mask else text for text, mask in self._cpus.items())


def is_capture(root: Path) -> bool:
    """Return whether a root directory is a copy of a machine's files, such as the sample machine: it has no processes."""
    return not any(root.glob("proc/[0-9]*"))


def parse_mask(text: str) -> CPUSet:
    """Parse the kernel's hexadecimal mask format: 32-bit words, most significant first ("0,0000000f" is CPUs 0-3).

    An empty string is the empty set. Raises CPUListError if the text is invalid or sets a bit of MAX_CPUS or higher.
    """
    mask = 0
    words = text.strip().split(",") if text.strip() else []
    if len(words) > MAX_CPUS // 32:
        raise CPUListError(text[:80], f"{len(words)} words")
    for word in words:
        if not _HEX_WORD.fullmatch(word):
            raise CPUListError(text, word)
        mask = mask << 32 | int(word, 16)
    if mask >> MAX_CPUS:
        raise CPUListError(text, f"bit {mask.bit_length() - 1}")
    return CPUSet(mask)


class Sysfs:
    """A reader of one sysfs tree. File names are relative to `root`, for example "sys/devices/...".

    Methods return None for a missing file. They also return None, and add a warning, if the content cannot be parsed.
    They raise SysfsError for an unreadable file (permissions, I/O error), because a guess could yield the wrong topology.

    root: / on a host, or fixtures/sysfs/<machine> in a test.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.notes = SysfsWarnings()
        self.unterminated: set[str] = set()  # names of the files read so far that do not end with a newline
        self._base = str(root)
        self._lists: dict[str, CPUSet | CPUListError] = {}  # parse cache: all CPUs of a group have the same text

    def read(self, name: str) -> str | None:
        """Return a file's content, stripped of surrounding NULs and whitespace; None if the file is missing."""
        path = f"{self._base}/{name}"
        try:  # O_NONBLOCK: a FIFO in a captured tree must not block the read
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
            try:
                data = _read_all(descriptor)
            finally:
                os.close(descriptor)
        except OSError as error:
            if error.errno in _ABSENT:
                return None
            raise SysfsError(f"{path}: {error.strerror}") from error
        if len(data) > MAX_FILE_BYTES:
            raise SysfsError(f"{path}: longer than {MAX_FILE_BYTES} bytes, too long for a sysfs or procfs file")
        # Some kernels write a NUL after the newline (5.15 arm64, 2.6.3x x86), but none omits the newline.
        text = data.strip(b"\0 \n\t").decode("latin-1")
        if text and b"\n" not in data[-2:]:
            self.unterminated.add(name)
            self.warn_invalid_file(name, "does not end with a newline: truncated or edited manually")
        return text

    def list_directory(self, directory: str) -> frozenset[str]:
        """Return the entries of a directory; empty if it does not exist."""
        path = f"{self._base}/{directory}"
        try:
            return frozenset(os.listdir(path))  # noqa: PTH208 - twice as fast as Path here, and called per CPU
        except OSError as error:
            if error.errno in _ABSENT:
                return frozenset()
            raise SysfsError(f"{path}: {error.strerror}") from error

    def list_numbered_entries(self, directory: str, prefix: str) -> tuple[int, ...]:
        """Return the sorted numeric suffixes of the directory entries that start with `prefix`, such as 3 for `cpu3`."""
        rests = (name[len(prefix) :] for name in self.list_directory(directory) if name.startswith(prefix))
        return tuple(sorted({int(rest) for rest in rests if rest.isascii() and rest.isdigit() and len(rest) < 10}))

    def read_int(self, name: str) -> int | None:
        """Read a decimal number; None if the file is missing, empty or invalid."""
        text = self.read(name)
        if not text:
            return None
        if not _NUMBER.fullmatch(text):
            self.warn_invalid_file(name, "is not a number")
            return None
        return int(text)

    def read_cpu_list(self, name: str) -> CPUSet | None:
        """Read a CPU set in the kernel's list format. An empty file is the empty set."""
        return self._read_cpu_set(name, CPUSet.parse)

    def read_cpu_mask(self, name: str) -> CPUSet | None:
        """Read a CPU set in the kernel's mask format. An empty file is the empty set."""
        return self._read_cpu_set(name, parse_mask)

    def read_cpu_set(self, name: str) -> CPUSet | None:
        """Read a CPU set: in list format if the file name ends with "list", otherwise in mask format."""
        return self.read_cpu_list(name) if name.endswith("list") else self.read_cpu_mask(name)

    def warn_invalid_file(self, name: str, problem: str) -> None:
        """Add a warning about an invalid file. Identical warnings for different CPUs are merged into one."""
        match = _CPU_IN_PATH.search(name)
        if match and int(match[1]) < MAX_CPUS:
            self.notes.add(f"{_CPU_IN_PATH.sub('cpuN', name, count=1)} {problem}", CPUSet.of([int(match[1])]))
        else:
            self.notes.add(f"{name} {problem}")

    def _read_cpu_set(self, name: str, parse: Callable[[str], CPUSet]) -> CPUSet | None:
        text = self.read(name)
        if text is None:
            return None
        key = f"{parse.__qualname__} {text}"
        found = self._lists.get(key)
        if found is None:
            try:
                found = parse(text)
            except CPUListError as error:
                found = error
            self._lists[key] = found
        if isinstance(found, CPUListError):
            self.warn_invalid_file(name, f"is not a CPU set ({text[:40]!r})")
            return None
        return found


def _read_all(descriptor: int) -> bytes:
    data = chunk = os.read(descriptor, 1 << 16)
    # The kernel returns sysfs files a page at a time, so a shorter read means end of file. Most files take one read.
    while len(chunk) >= 4096 and len(data) <= MAX_FILE_BYTES:
        chunk = os.read(descriptor, 1 << 16)
        data += chunk
    return data

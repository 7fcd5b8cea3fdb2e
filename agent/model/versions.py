"""Kubernetes versions, and the resource managers' options that differ between them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import Enum, auto

OLDEST_MINOR = 36  # the oldest `kubeletVersion`; behaviour matches 1.36 unless a later version changes it
NEWEST_MINOR = 37  # the latest release whose changes have been reviewed
_VERSION = re.compile(r"v?1\.(\d{1,3})(?:\.\d+)?(?:[-+].*)?", re.ASCII)

# policy option -> the minor version that introduced it, and the first one in which it needs no alpha gate
OPTION_VERSIONS: Mapping[str, tuple[int, int | None]] = {
    "full-pcpus-only": (22, 22),
    "distribute-cpus-across-numa": (23, 33),
    "align-by-socket": (25, None),
    "distribute-cpus-across-cores": (31, None),
    "strict-cpu-reservation": (32, 33),
    "prefer-align-cpus-by-uncorecache": (32, 34),
    "prefer-closest-numa-nodes": (26, 28),
    "max-allowable-numa-nodes": (31, 31),
}
NEWER_OPTIONS = ("numa-allocation-strategy",)  # KEP-6007


class ResizeRule(Enum):
    """How a pod's sizes combine during a resize. From 6 + 2 to 2 + 6 CPUs, the rules count 12 and 8 CPUs."""

    PER_CONTAINER = auto()  # the sum of each container's largest request; up to 1.36, and in KAI-Scheduler
    LARGEST_TOTAL = auto()  # the largest of the pod's totals; from 1.37 (kubernetes#140047)

    @classmethod
    def of(cls, version: str) -> ResizeRule:
        """Return the rule of a Kubernetes version."""
        return cls.LARGEST_TOTAL if is_version_at_least(version, 37) else cls.PER_CONTAINER


def parse_minor_version(version: str) -> int | None:
    """Return the minor version, such as 36 for "1.36" or "v1.36.2", or None if the version is invalid."""
    match = _VERSION.fullmatch(version.strip())
    return int(match[1]) if match else None


def is_version_at_least(version: str, minor: int) -> bool:
    """Return whether `version` is 1.`minor` or later."""
    return (parse_minor_version(version) or 0) >= minor


def find_newer_policy_options(options: Mapping[str, str], version: str) -> list[str]:
    """Return the unknown policy options that pinfold ignores because they may belong to a newer Kubernetes version."""
    is_newer = is_version_at_least(version, NEWEST_MINOR + 1)
    return [name for name in options if name not in OPTION_VERSIONS and (is_newer or name in NEWER_OPTIONS)]

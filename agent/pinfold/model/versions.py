"""Kubernetes versions, and the resource managers' options with the versions that have them."""

import re
from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

OLDEST_MINOR = 36  # the oldest `kubeletVersion`; behavior matches 1.36 unless a later version changes it
NEWEST_MINOR = 37  # the latest release whose policy options and pod fields are all known
NEWEST_RULES_MINOR = 38  # the latest version whose changes have been reviewed, from its drafts
MAX_VERSION_LENGTH = 256
_NODE_VERSION = re.compile(r"v?([1-9])\.(\d{1,3})(?!\d)[!-~]*", re.ASCII)  # vendors append anything
_VERSION = re.compile(r"v?1\.(\d{1,3})(?:\.\d+)?(?:[-+].*)?", re.ASCII)

FULL_PCPUS_ONLY = "full-pcpus-only"
DISTRIBUTE_ACROSS_NUMA = "distribute-cpus-across-numa"
DISTRIBUTE_ACROSS_CORES = "distribute-cpus-across-cores"
ALIGN_BY_SOCKET = "align-by-socket"
STRICT_RESERVATION = "strict-cpu-reservation"
PREFER_UNCORE = "prefer-align-cpus-by-uncorecache"


class CPUOption(NamedTuple):
    """An option of the static CPU manager policy."""

    field: str  # of `StaticOptions`
    since: int  # the minor version that introduced it
    beta_since: int | None = None  # the first one in which it needs no alpha gate; None if it still does
    is_stable: bool = False  # it needs no beta gate either


CPU_OPTIONS: Mapping[str, CPUOption] = frozendict(
    {
        FULL_PCPUS_ONLY: CPUOption("full_pcpus_only", 22, 22, is_stable=True),
        DISTRIBUTE_ACROSS_NUMA: CPUOption("distribute_across_numa", 23, 33),
        DISTRIBUTE_ACROSS_CORES: CPUOption("distribute_across_cores", 31),
        ALIGN_BY_SOCKET: CPUOption("align_by_socket", 25),
        STRICT_RESERVATION: CPUOption("strict_reservation", 32, 33, is_stable=True),
        PREFER_UNCORE: CPUOption("prefer_uncore", 32, 34, is_stable=True),
    }
)
# the `since` and `beta_since` of the CPU manager's and the topology manager's options
OPTION_VERSIONS: Mapping[str, tuple[int, int | None]] = frozendict(
    {
        **{name: (each.since, each.beta_since) for name, each in CPU_OPTIONS.items()},
        "prefer-closest-numa-nodes": (26, 28),
        "max-allowable-numa-nodes": (31, 31),
    }
)
NEWER_OPTIONS = (
    "numa-allocation-strategy",
    "numa-score-weights",
)  # of 1.38; accepted in both maps of options, with any value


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


def select_rules_version(node_version: str) -> str:
    """Return the `kubeletVersion` for the version in a Node, such as "1.37" for "v1.37.2-eks-4f2d"; "" if it is invalid.

    An older kubelet gets the oldest rules, because pinfold's features do not depend on those of the kubelet's managers.
    """
    match = _NODE_VERSION.fullmatch(node_version)
    if match is None or len(node_version) > MAX_VERSION_LENGTH:
        return ""
    if match[1] != "1":
        return f"1.{NEWEST_RULES_MINOR}"
    return f"1.{max(int(match[2]), OLDEST_MINOR)}"


def is_version_at_least(version: str, minor: int) -> bool:
    """Return whether `version` is 1.`minor` or later."""
    return (parse_minor_version(version) or 0) >= minor


def find_newer_policy_options(options: Mapping[str, str], version: str) -> list[str]:
    """Return the unknown policy options that pinfold ignores because they may belong to a newer Kubernetes version."""
    is_newer = is_version_at_least(version, NEWEST_MINOR + 1)
    return [name for name in options if name not in OPTION_VERSIONS and (is_newer or name in NEWER_OPTIONS)]

"""Singular and plural forms for messages."""

import re
from collections.abc import Sequence

from pinfold.model.cpuset import CPUSet, NodeMask, format_list

# An amount stands alone. Within a name, a path or quotes, the words are the user's.
_CORES = re.compile(r"(?<![^\s(])(-?[0-9.]+) core(s?)(?=[.,;:)]*(?:\s|$))")


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Format a count with its noun, such as "1 node" or "2 nodes".

    plural: the plural form, if it is not the singular followed by "s".
    """
    return f"{count} {singular if count == 1 else plural or f'{singular}s'}"


def format_cpus(cpus: CPUSet) -> str:
    """Format a set of CPU IDs: "CPU 1", "CPUs 0-3" or "no CPU"."""
    return f"CPU{'s' if len(cpus) > 1 else ''} {cpus}" if cpus else "no CPU"


def format_numa_nodes(nodes: NodeMask) -> str:
    """Return "NUMA node 0" or "NUMA nodes 0-1"."""
    return f"NUMA node{'s' if nodes.bit_count() > 1 else ''} {format_list(nodes)}"


def replace_cores_with_cpus(text: str) -> str:
    """Write "4 CPUs" for "4 cores". Messages in JSON keep KAI-Scheduler's word, which elsewhere means a physical core."""
    return _CORES.sub(r"\1 CPU\2", text) if " core" in text else text


def join_names(names: Sequence[str], limit: int = 3) -> str:
    """Return the first few of these names, and the number of the others."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if names[limit:] else "")

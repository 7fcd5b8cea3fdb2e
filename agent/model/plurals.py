"""Singular and plural forms for messages."""

from __future__ import annotations

from agent.model.cpuset import CPUSet


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Format a count with its noun, such as "1 node" or "2 nodes".

    plural: the plural form, if it is not the singular followed by "s".
    """
    return f"{count} {singular if count == 1 else plural or f'{singular}s'}"


def format_cpus(cpus: CPUSet) -> str:
    """Format a set of CPU IDs: "CPU 1", "CPUs 0-3" or "no CPU"."""
    return f"CPU{'s' if len(cpus) > 1 else ''} {cpus}" if cpus else "no CPU"

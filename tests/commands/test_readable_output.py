"""Output names its units, and states a verdict once."""

from __future__ import annotations

import re

import click

from agent.commands.status import format_numa_table


def test_numa_table_tells_a_cpu_id_from_a_count() -> None:
    node = {"node": 0, "cpus": "0-2,16", "reserved": "0", "shared": "16", "held": [{"cpus": "1-2"}], "memory": []}
    _, row = format_numa_table([node], wide=False)
    assert re.split("  +", click.unstyle(row)) == ["0", "CPUs 0-2,16", "CPU 0", "2 CPUs", "CPU 16"]

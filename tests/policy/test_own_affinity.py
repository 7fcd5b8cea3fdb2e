"""Recognizing the commands that set CPUs or NUMA nodes."""

from __future__ import annotations

import pytest

from agent.policy.own_affinity import find_affinity_command


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("/usr/bin/taskset -c 2,4-5 db --fast", "taskset -c 2,4-5"),
        ("nice chrt -f 1 taskset 0xF0 db", "taskset 0xF0"),
        ("/bin/sh -c taskset -apc 2 $MAINPID", "taskset -apc 2"),
        ('cd /srv && exec "/bin/taskset" \\\n --cpu-list "3" db', "taskset --cpu-list 3"),
        ("numactl --cpunodebind=1 db", "numactl --cpunodebind=1"),
        ("numactl -i all -C2 db", "numactl -i all -C2"),
        ("numactl -N all --membind 0 db", "numactl -N all --membind 0"),
        ("numactl --interleave all mongod -m 4", ""),
        ("numactl --localalloc --physcpubind=+0-1 db", ""),
        ("taskset -p $$; taskset -cp 1234", ""),
        ("command -v taskset > /dev/null || echo try taskset -c 2 db", ""),
        ("# taskset -c 2 db\ndb # numactl -N 1 db", ""),
        ("mytaskset -c 2 db", ""),
    ],
)
def test_a_command_with_a_list_of_cpus_or_nodes_is_found(text, expected):
    assert find_affinity_command(text) == find_affinity_command(text, is_script=True) == expected


@pytest.mark.parametrize("command", ["taskset -c ${CPUS}", "taskset -c %i", "numactl -N $NODE"])
def test_a_list_in_a_variable_counts_only_outside_a_script(command):
    assert [find_affinity_command(f"{command} db", is_script=each) for each in (False, True)] == [command, ""]

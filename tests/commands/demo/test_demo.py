"""`pinfold demo` prints numbered steps with consistent results, and ends with what to try next."""

import os
import re
import shlex
from collections import Counter
from pathlib import Path

import click
import pytest

from pinfold.commands.cli import cli
from pinfold.commands.run.directory import find_writable_cgroup_hierarchy
from pinfold.model.cpuset import CPUSet
from tests.harness.forked import run_pinfold
from tests.harness.marks import real_as_root

pytestmark = [pytest.mark.skipif(os.cpu_count() == 1, reason="needs a CPU that is not reserved")]


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The demo's standard output. The demo must leave no temporary files."""
    temporary: Path = tmp_path_factory.mktemp("t")
    result = run_pinfold("demo", environment={**os.environ, "TMPDIR": str(temporary)})
    assert result.returncode == 0, result.stderr
    assert list(temporary.iterdir()) == []
    return result.stdout


@real_as_root
def test_each_demo_step_has_a_one_line_introduction_and_a_result(output: str) -> None:
    assert re.findall(r"\n\n(\d+)\. +\S.*\.\n    \S", output) == [str(step) for step in range(1, 12)]


@real_as_root
def test_demo_output_has_no_duplicate_lines(output: str) -> None:
    lines = Counter(line.strip() for line in output.splitlines() if line.strip())
    assert [line for line, count in lines.items() if count > 1] == []
    assert output.count("TopologyAffinityError") == 1
    assert "unknown" not in output


@real_as_root
def test_demo_shows_the_shared_pool_shrinking_and_growing_back(output: str) -> None:
    before, during, after = map(CPUSet.parse, re.findall(r"^    the shared pool .*? CPUs? ([\d,-]+)", output, re.M))
    (exclusive,) = map(CPUSet.parse, re.findall(r"pinned: exclusive CPU (\d+)$", output, re.M))
    assert during == before - exclusive != before == after
    affinities = list(map(CPUSet.parse, re.findall(r"processes run on CPUs? ([\d,-]+)", output)))
    is_enforced = find_writable_cgroup_hierarchy(f"pinfold-test-probe-{os.getpid()}") is not None
    assert affinities == ([before, during, after] if is_enforced else [])
    assert ("You cannot write cgroups" in output) != is_enforced


@real_as_root
def test_demo_fits_80_columns_and_three_screens(output: str) -> None:
    assert max(map(len, output.splitlines())) <= 80
    assert len(output.splitlines()) <= 72
    assert "-o wide" not in output


@real_as_root
@pytest.mark.parametrize(
    ("step", "expected"),
    [
        (4, "requests 2 CPUs, and has CPUs 1,17 after: its server requests 4 CPUs, and has CPUs 1,3,17,19"),
        (5, "default/training (pod) Guaranteed 4-6,20-22 pod-level 0"),
        (6, "6 of 6 containers have the same CPUs and memory"),
        (7, "default/training: pod-level CPUs 4-6,20-22; trainer on 4-5,20-21"),
        (8, "would fit: cpu 16 instead of 18"),
        (8, "needs 18 exclusive CPUs (free: 3 on NUMA 0,"),
        (9, "default/database cpu 9 5 5 9 0 default/database resize deferred"),
        (9, "queue prod (priority 200), in CPUs: charged 9,"),
        (10, "allocated 9 CPUs + growth 4 CPUs exceeds limit 12 CPUs"),
        (11, "queue research (priority 100), in CPUs: charged 20, quota 24"),
        (
            11,
            "default/batch is evicted by the rule InQuotaQueuePriority, and waits default/urgent gets CPUs 8-10,24-26",
        ),
        (11, "default/batch returns to CPUs 8-14,24-30"),
    ],
)
def test_demo_step_shows_what_its_introduction_promises(output: str, step: int, expected: str) -> None:
    assert expected in " ".join(output.partition(f"\n{step}. ")[2].partition("\n\n")[0].split())


@real_as_root
def test_suggested_commands_are_valid(output: str) -> None:
    lines = output.partition("What to try next:\n")[2].splitlines()
    assert lines
    for line in lines:
        program, name, *arguments = shlex.split(line, comments=True)
        command = cli.get_command(click.Context(cli), name)
        assert (program, command is not None) == ("pinfold", True)
        command.make_context(name, arguments)

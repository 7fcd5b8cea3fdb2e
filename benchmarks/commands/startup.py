"""The commands that have no input: help, completion, the version, the manual and the demo."""

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from benchmarks.commands.sides import Side
from benchmarks.commands.timing import Plan, Result, Sample, Work
from benchmarks.harness.problems import CannotRunError
from benchmarks.harness.row import Target

_SLOWEST_HELP = "the slowest `COMMAND --help`"


def measure(plan: Plan, sides: Sequence[Side], size: str) -> Iterator[Result]:
    if size != "small":
        return
    plain = Work("`pinfold --help`", "", lambda side: plan.time_command(side, "pinfold", "--help", shows="explain"))
    works = [
        Work("completion of a command", "", partial(_complete, plan, "pinfold ", "explain")),
        Work("completion of a subcommand", "", partial(_complete, plan, "pinfold queues ", "reclaim")),
    ]
    if plan.selects(_SLOWEST_HELP):
        slowest = {side.version: _find_slowest_help(plan, side) for side in sides}
        names = "; ".join(f"{version}: `{' '.join(words)}`" for version, words in reversed(slowest.items()))
        works.append(Work(_SLOWEST_HELP, names, lambda side: _time_help(plan, side, slowest[side.version])))
    if any(plan.selects(work.name) for work in (plain, *works)):
        (base,) = replace(plan, only="").measure(sides, [plain])
        yield base
        target = Target("twice `pinfold --help`", "p50", 2 * base.row.measured.p50)
        for result in plan.measure(sides, works):
            yield Result(result.work, replace(result.row, target=target))
    others = [
        Work("`version`", "", lambda side: plan.time_command(side, "pinfold", "version"), is_minor=True),
        Work("`docs try`", "", lambda side: plan.time_command(side, "pinfold", "docs", "try"), is_minor=True),
        Work("`demo`", "", partial(_run_demo, plan)),
    ]
    yield from plan.measure(sides, others)


def _complete(plan: Plan, line: str, expected: str, side: Side) -> Sample:
    began = plan.read_clock()
    place = str(len(line.split()))
    side.run("pinfold", shows=expected, COMP_WORDS=line, COMP_CWORD=place, _PINFOLD_COMPLETE="bash_complete")
    return Sample(plan.read_clock() - began)


def _find_slowest_help(plan: Plan, side: Side) -> list[str]:
    """Time the help of every command in this side's reference once, and return the slowest command."""
    reference = (side.home / "tree/docs/reference/commands.md").read_text()
    commands: list[list[str]] = [name.split() for name in re.findall(r"^#+ pinfold (.+)$", reference, re.MULTILINE)]
    return max(commands[:1] if plan.quick else commands, key=lambda words: _time_help(plan, side, words).value)


def _time_help(plan: Plan, side: Side, words: Sequence[str]) -> Sample:
    return plan.time_command(side, "pinfold", *words, "--help", shows="Usage:")


def _run_demo(plan: Plan, side: Side) -> Sample:
    """Run the demo. As root it would write the machine's cgroups, so a mount namespace then hides them."""
    launcher: tuple[str, ...] = ()
    if os.geteuid() == 0:
        unshare, mount = shutil.which("unshare"), shutil.which("mount")
        if unshare is None or mount is None:
            raise CannotRunError("needs unshare and mount when run as root")
        launcher = (unshare, "--mount", "/bin/sh", "-ec", f'{mount} -rt tmpfs none /sys/fs/cgroup; exec "$@"', "sh")
    return plan.time_command(side, *launcher, "pinfold", "demo", shows="You cannot write cgroups here")

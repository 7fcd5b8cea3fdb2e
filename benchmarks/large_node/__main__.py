"""Run one agent on the large node, and print each step. Use it to profile; `python -m benchmarks large_node` compares.

DIRECTORY receives the agent's log, and a journal with the time of each cpuset write, systemd call, scan and start.
"""

from pathlib import Path

import click

from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.large_node.namespaces import measure
from benchmarks.large_node.options import LARGE, SMALL, Options, Phase, Variant
from benchmarks.large_node.replay import Step

_EXISTING = click.Path(exists=True, resolve_path=True, path_type=Path)


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("directory", type=click.Path(file_okay=False, resolve_path=True, path_type=Path))
@click.option("--variant", type=click.Choice(list(map(str, Variant))), default=str(Variant.DEFAULT))
@click.option("--phase", "phases", type=click.Choice(list(map(str, Phase))), multiple=True, help="Run only these.")
@click.option("--small", is_flag=True, help="Use the node of the smoke test.")
@click.option("--source", type=_EXISTING, default=ROOT, help="Run the agent of this source tree.")
@click.option("--wait-seconds", type=float, help="Set enforcement.nri.waitSeconds.")
@click.option("--preload", type=_EXISTING, help="Run this Python file, such as a profiler, in the agent's process.")
def main(
    directory: Path,
    variant: str,
    phases: tuple[str, ...],
    small: bool,
    source: Path,
    wait_seconds: float | None,
    preload: Path | None,
) -> None:
    selected = tuple(phase for phase in Phase if phase in phases or not phases)
    options = Options(SMALL if small else LARGE, Variant(variant), selected, source, wait_seconds, preload)
    directory.mkdir(parents=True, exist_ok=True)
    try:
        steps = measure(options, directory)
    except (CannotRunError, WrongResultError) as error:
        raise click.ClickException(str(error)) from error
    for step in steps:
        _show(step, options.variant)


def _show(step: Step, variant: Variant) -> None:
    waits = " ".join(f"{1000 * seconds:.0f}" for seconds in step.wait_seconds.values())
    click.echo(f"{step.activity}: {step.systemd_calls} systemd calls, {step.unit_scans} scans; waits in ms: {waits}")
    for start in step.starts:
        outcome = "pinned" if start.is_on_own_cpus else "unpinned"
        line = f"  started {outcome} beside {start.neighbors} neighbors; needed {start.systemd_calls} systemd calls"
        if variant is Variant.HOST_ISOLATION:
            line += f"; IRQs: {start.irqs_read} read, {start.irqs_to_move} to move, {start.irqs_remaining} remaining"
        click.echo(line)


if __name__ == "__main__":
    main()

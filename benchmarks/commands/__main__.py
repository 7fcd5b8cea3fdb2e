"""Time every command and interface beside the previous release, and print a Markdown table.

Standard error gets each row as it is measured, and then all rows with the previous release's times and their targets.
"""

import click

from benchmarks.commands.bench_commands import QUICK_PLAN, measure
from benchmarks.commands.summary import format_summary
from benchmarks.commands.timing import SIZES, Plan
from benchmarks.harness.machine import MachineNote
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.table import cells, text_table


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--size", "sizes", type=click.Choice(SIZES), multiple=True, help="Use only this size. May be repeated.")
@click.option("--only", default="", metavar="REGEX", help="Measure only work whose name has a match.")
@click.option("--seed", default=1, show_default=True, help="The seed of the inputs.")
@click.option("--quick", is_flag=True, help="Take one sample, by default of the small size, as a smoke test.")
@click.option("--cpu", is_flag=True, help="Measure the CPU time of commands, for a busy machine.")
@click.option("--previous/--no-previous", default=True, help="Whether to measure the previous release too.")
@click.option(
    "--api-server", is_flag=True, help="Also time the plugin on a real kube-apiserver; needs `make packages`."
)
def main(
    sizes: tuple[str, ...], only: str, seed: int, quick: bool, cpu: bool, previous: bool, api_server: bool
) -> None:
    wanted = [size for size in SIZES if size in sizes] or (QUICK_PLAN.sizes if quick else SIZES)
    click.echo(MachineNote.now(), err=True)
    results = []
    try:
        for result in measure(Plan(wanted, only, seed, quick, cpu, previous, api_server)):
            results.append(result)
            click.echo("  ".join(filter(None, cells(result.row))), err=True)
    except (CannotRunError, WrongResultError) as error:
        raise click.ClickException(str(error)) from error
    finally:
        if results:  # a late failure must not lose the earlier rows
            click.echo(f"\n{text_table(result.row for result in results)}\n", err=True)
            click.echo(format_summary(results))
    if not results:
        raise click.UsageError(f"no work of these sizes matches --only {only}")


if __name__ == "__main__":
    main()

"""Run benchmarks, print the results, and optionally record them.

python -m benchmarks                        run every benchmark and print a table
python -m benchmarks take_cpus numa         run only these benchmarks or curves
python -m benchmarks --curves --record      run everything and write build/performance
"""

import sys
import time

import click

from benchmarks import record
from benchmarks.harness.figure import NORMAL, QUICK
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.table import amount, text_table
from benchmarks.suite import BENCHMARKS, CURVES, Run, run


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("names", nargs=-1, type=click.Choice([*BENCHMARKS, *CURVES]), metavar="[NAME]...")
@click.option("--curves", is_flag=True, help="Also measure the scaling curves.")
@click.option("--quick", is_flag=True, help="Use the smallest sizes, as a smoke test.")
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
@click.option(
    "--record", "keep", is_flag=True, help="Write results.json, results.md and the SVG into build/performance."
)
@click.option("--list", "listing", is_flag=True, help="List the benchmarks and exit.")
def main(names: tuple[str, ...], curves: bool, quick: bool, output: str, keep: bool, listing: bool) -> None:
    descriptions = {**BENCHMARKS, **CURVES}
    if listing:
        width = max(len(name) for name in descriptions)
        for name, about in descriptions.items():
            click.echo(f"{name:{width}}  {about}")
        return
    if keep and quick:
        raise click.UsageError("--record cannot be combined with --quick, whose results are not meaningful")
    wanted = names or (*BENCHMARKS, *(CURVES if curves else ()))
    runs, failed = list[Run](), list[str]()
    for name in wanted:
        click.echo(f"{name}: {descriptions[name]} ...", err=True)
        try:
            runs.append(run(name, QUICK if quick else NORMAL, time.perf_counter))
        except WrongResultError as error:
            click.echo(f"{name}: {error}", err=True)
            failed.append(name)
            continue
        if output == "text":
            show(runs[-1])
        if keep:
            record.save(runs[-1:])
    if output == "json":
        sys.stdout.write(record.encode({each.name: each for each in runs}))
    if failed:
        raise click.ClickException(f"no results for {', '.join(failed)}; see the errors above")


def show(done: Run) -> None:
    """Print the results of one run."""
    click.echo(f"\n{done.name}: {done.about}\n{done.before}; load {done.after.load} at the end; {done.seconds:.0f} s")
    if done.left_out:
        click.echo(f"skipped: {done.left_out}")
    elif done.rows:
        click.echo(text_table(done.rows))
    for curve in done.curves:
        click.echo(f"{curve.title}, by {curve.size}" + (f"\n{curve.note}" if curve.note else ""))
        for series in curve.series:
            points = "  ".join(f"{x:g}: {amount(y, curve.unit)}" for x, y in series.points)
            slope = "" if series.slope is None or curve.note else f"n^{series.slope:.2f}"
            click.echo(f"  {series.name:36}{slope:8}{points}")


if __name__ == "__main__":
    main()

"""The options and the help of `pinfold replay`."""

from typing import Any

import click

lazy from pinfold.commands.replay import run_replay


@click.command()
@click.argument("files", nargs=-1, required=True, metavar="FILE...")
@click.option(
    "--check",
    "compare",
    is_flag=True,
    help="Compare each result with the record's `want` field, and exit with status 1 if any differs.",
)
@click.option(
    "--profile",
    type=click.Choice(["0.18", "0.19", "main"]),
    default="0.18",
    help="The KAI-Scheduler version to follow for queue records.",
)
def command(**options: Any) -> int:
    """Replay recorded decisions, and print one result per record.

    FILE is a JSON Lines file, plain or gzipped, with records of the form {"kind", "id", "input", "want"}. It can also be a
    support bundle from `pinfold gather`, or - for standard input.

    \b
    Examples:
      pinfold replay decisions.jsonl
      pinfold replay --check take_cpus.jsonl.gz
      pinfold replay --check pinfold-gather-20261129-210000.tar.gz
    """
    return run_replay(**options)

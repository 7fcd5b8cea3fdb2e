"""The class of all command groups."""

from collections.abc import Mapping
from typing import ClassVar
lazy from difflib import get_close_matches

import click

from pinfold.support.output import print_line


class CommandGroup(click.Group):
    """A command group that suggests similar names for an unknown command.

    click's own suggestions omit commands that are imported on demand, and names of which only the start was typed.
    """

    synonyms: ClassVar[Mapping[str, str]] = frozendict()  # a word that users may try -> the arguments to suggest

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        names = self.list_commands(ctx)
        if args and args[0] not in names and not args[0].startswith("-") and not ctx.resilient_parsing:
            typed = args[0].lower()
            similar = [name for name in names if typed and name.startswith(typed)] or get_close_matches(typed, names, 1)
            if typed in self.synonyms:
                similar = [self.synonyms[typed]]
            ctx.fail(f"no such command: {args[0]}" + (f"; did you mean {' or '.join(similar)}?" if similar else ""))
        name, command, rest = super().resolve_command(ctx, args)
        if command is not None and not ctx.resilient_parsing:
            _warn_of_single_dashes(command, rest)
        return name, command, rest


def _warn_of_single_dashes(command: click.Command, arguments: list[str]) -> None:
    """Warn of a long option with one dash. click reads `-namespace=a` as `-n amespace=a`, and reports `-apply` as `-a`."""
    options = {*(*parameter.opts, *parameter.secondary_opts) for parameter in command.params}
    for argument in arguments:
        if argument == "--":
            return
        written = argument.partition("=")[0]
        if written.startswith("-") and f"-{written}" in options:
            print_line(f"warning: {written} is read as {written[:2]}; did you mean -{written}?", err=True)

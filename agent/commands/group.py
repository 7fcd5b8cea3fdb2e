"""The class of all command groups."""

from __future__ import annotations

import click


class CommandGroup(click.Group):
    """A command group that suggests similar names for an unknown command.

    click's own suggestions omit commands that are imported on demand, and names of which only the start was typed.
    """

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        names = self.list_commands(ctx)
        if args and args[0] not in names and not args[0].startswith("-") and not ctx.resilient_parsing:
            from difflib import get_close_matches

            typed = args[0].lower()
            similar = [name for name in names if typed and name.startswith(typed)] or get_close_matches(typed, names, 1)
            ctx.fail(f"no such command: {args[0]}" + (f"; did you mean {' or '.join(similar)}?" if similar else ""))
        return super().resolve_command(ctx, args)

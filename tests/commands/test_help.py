"""`--help` of every command and sub-command has an example."""

from collections.abc import Iterator

import click
import pytest

from pinfold.commands.cli import cli


def commands(group: click.Group, *path: str) -> Iterator[tuple[str, ...]]:
    """Yield the path of every subcommand of a group, recursively."""
    context = click.Context(group)
    for name in group.list_commands(context):
        yield (*path, name)
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands(command, *path, name)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("words", list(commands(cli)), ids=" ".join)
def test_help_of_every_command_includes_an_example(words: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    cli.main([*words, "--help"], prog_name="pinfold", standalone_mode=False)
    captured = capsys.readouterr().out
    assert f"pinfold {' '.join(words)}" in captured.partition("Example")[2]

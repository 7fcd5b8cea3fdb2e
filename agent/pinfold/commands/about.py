"""The commands `pinfold version`, `pinfold help` and `pinfold completion`."""

import click
from click.shell_completion import get_completion_class

from pinfold.support.output import print_document, print_line
from pinfold.support.version import version_text


@click.command()
def version() -> int:
    """Show the version and commit. Same as `pinfold --version`.

    \b
    Example:
      pinfold version
    """
    print_line(version_text())
    return 0


@click.command("help")
@click.argument("words", nargs=-1, metavar="[COMMAND]...")
@click.pass_context
def usage(context: click.Context, words: tuple[str, ...]) -> int:
    """Show the help for a command. Same as `pinfold COMMAND --help`.

    \b
    Examples:
      pinfold help status
      pinfold help queues status
    """
    place = context.find_root()
    for word in words:
        group = place.command
        if not isinstance(group, click.Group):
            raise click.UsageError(f"{place.command_path} has no subcommands")
        name, command, _ = group.resolve_command(place, [word])
        assert command is not None  # resolve_command rejects unknown names
        place = click.Context(command, place, info_name=name)
    print_document(place.get_help())
    return 0


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> int:
    """Print the completion script for bash, zsh or fish.

    \b
    Examples:
      pinfold completion bash > ~/.local/share/bash-completion/completions/pinfold
      source <(pinfold completion zsh)
      pinfold completion fish > ~/.config/fish/completions/pinfold.fish
    """
    found = get_completion_class(shell)
    assert found is not None
    print_document(found(context.find_root().command, {}, "pinfold", "_PINFOLD_COMPLETE").source())
    return 0

"""The `pinfold` command: finds the sub-command, loads only that one, and shows errors to people."""

from __future__ import annotations

import importlib
import io
import os
import signal
import sys
from collections.abc import Mapping

import click

from agent.errors import AgentError

# command -> (module[:name], one line for --help, so that --help loads none of them)
COMMANDS: Mapping[str, tuple[str, str]] = {
    "run": ("agent.commands.run", "Run the agent in the foreground."),
    "demo": ("agent.commands.demo", "Show pinfold at work on this machine, for half a minute."),
    "status": ("agent.commands.status", "Show the CPUs and memory of every pod."),
    "explain": ("agent.commands.explain", "Say whether a pod fits, where it would run, and if not why."),
    "pin": ("agent.commands.pin:pin", "Give a systemd service or a container exclusive CPUs."),
    "unpin": ("agent.commands.pin:unpin", "Undo `pinfold pin`."),
    "exec": ("agent.commands.exec", "Run a command on the CPUs and memory of a container."),
    "pause": ("agent.commands.pause", "Give no new exclusive CPUs or memory."),
    "release": ("agent.commands.release", "Undo all CPU pinning before you remove the agent."),
    "cleanup": ("agent.commands.cleanup", "Release the nodes of a cluster after pinfold was deleted."),
    "doctor": ("agent.commands.doctor", "Check whether pinfold can run on this node."),
    "host-services": (
        "agent.commands.host_services",
        "Keep services of the host off exclusive CPUs, with systemd drop-ins.",
    ),
    "checkpoint": (
        "agent.commands.checkpoint",
        "Show, verify, convert and repair state files, pinfold's and the kubelet's.",
    ),
    "config": ("agent.commands.config", "Check, show or reload the configuration."),
    "podresources": ("agent.commands.podresources", "Show what monitoring agents see."),
    "queues": ("agent.commands.queues", "Account for queues: status, resize check, reclaim, simulation."),
    "replay": ("agent.commands.replay", "Run recorded decisions again and compare."),
    "gather": ("agent.commands.gather", "Put machine, configuration, state and decisions into one archive."),
    "topology": ("agent.commands.topology", "Show the sockets, NUMA nodes, caches and CPUs of the machine."),
    "completion": ("agent.commands.about:completion", "Print the completion script of a shell."),
    "version": ("agent.commands.about:version", "Show the version and commit."),
    "help": ("agent.commands.about:usage", "Show the help of a command."),
}


class LazyGroup(click.Group):
    """A group whose commands are imported when they are called: commands start faster that way."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, _, name = COMMANDS[cmd_name][0].partition(":")
        command: click.Command = getattr(importlib.import_module(module), name or "command")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and args[0] not in COMMANDS and not args[0].startswith("-") and not ctx.resilient_parsing:
            from difflib import get_close_matches

            meant = [f"did you mean {name}?" for name in get_close_matches(args[0], COMMANDS, 1)]
            ctx.fail(f"no such command: {args[0]}{'; ' if meant else ''}{''.join(meant)}")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, line) for name, (_, line) in COMMANDS.items()])


def _version(ctx: click.Context, param: click.Parameter, asked: bool) -> None:
    if asked and not ctx.resilient_parsing:
        from agent.version import version_text

        click.echo(version_text())
        ctx.exit()


@click.command(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version",
    is_flag=True,
    expose_value=False,
    is_eager=True,
    callback=_version,
    help="Show the version and commit, and exit.",
)
def cli() -> None:
    """Decide which CPUs and which NUMA memory every container of this node gets, and enforce it.

    \b
    Examples:
      pinfold demo
      pinfold doctor
      pinfold explain --help
    """


def main(args: list[str] | None = None) -> None:
    """Entry point of `pinfold`."""
    run_command(cli, "pinfold", args)


def run_command(command: click.Command, program: str, args: list[str] | None) -> None:
    """Run a command, show its error, and exit.

    Exit status: 0 fine, 1 the answer is no, 2 wrong use or bad input, 3 environment, 141 the reader of the output went away.
    """
    stdout = sys.stdout
    if isinstance(stdout, io.TextIOWrapper):  # a name that the locale cannot print must not end a command
        stdout.reconfigure(errors="backslashreplace")
    try:
        colour = False if os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb" else None
        result = command.main(args=args, prog_name=program, standalone_mode=False, color=colour)
    except click.ClickException as error:
        error.show()
        sys.exit(2)
    except click.Abort:
        sys.exit(130)
    except AgentError as error:
        _show(error)
        sys.exit(error.exit_status)
    except OSError as error:
        if error.filename is None:
            raise
        _show(AgentError(f"{error.filename}: {error.strerror}", hint="check the path, its permissions and free space"))
        sys.exit(AgentError.exit_status)
    except SystemExit:
        if sys.stdout is not stdout:  # click's answer to EPIPE: the reader, `head` say, has what it wanted
            sys.exit(128 + signal.SIGPIPE)
        raise
    sys.exit(result if isinstance(result, int) else 0)


def _show(error: AgentError) -> None:
    from agent.formats.safe_text import visible
    from agent.log import ERROR_PREFIX, goes_to_journal

    text = f"pinfold: error: {error}" + (f"\n         hint:  {error.hint}" if error.hint else "")
    lines = visible(text, lines=True)  # names of others must not steer the terminal
    prefix = ERROR_PREFIX if goes_to_journal(sys.stderr) else ""
    for line in lines.splitlines():
        click.echo(prefix + line, err=True)


if __name__ == "__main__":
    main()

"""The `pinfold` entry point: imports only the requested subcommand, runs it and prints its errors."""

from __future__ import annotations

import importlib
import io
import os
import signal
import sys
from collections.abc import Mapping

import click

from agent.errors import AgentError

# Command name -> (module[:attribute], summary). The summaries are kept here so that --help imports no command.
COMMANDS: Mapping[str, tuple[str, str]] = {
    "run": ("agent.commands.run", "Run the agent in the foreground."),
    "demo": ("agent.commands.demo", "Run a short demo of CPU pinning; no root required."),
    "status": ("agent.commands.status", "Show the CPUs and memory allocated to each pod."),
    "explain": ("agent.commands.explain", "Show what a pod would be allocated, or why it is rejected."),
    "pin": ("agent.commands.pin:pin", "Pin a systemd service or a container to exclusive CPUs."),
    "unpin": ("agent.commands.pin:unpin", "Undo `pinfold pin`."),
    "exec": ("agent.commands.exec", "Run a command on the CPUs and memory of a container."),
    "pause": ("agent.commands.pause", "Pause or resume the allocation of exclusive CPUs and memory."),
    "release": ("agent.commands.release", "Undo all CPU pinning until the agent is resumed."),
    "uninstall": ("agent.commands.uninstall", "Remove pinfold, its pins and its changes from this host."),
    "cleanup": ("agent.commands.cleanup", "Unpin the nodes of a cluster after uninstalling pinfold."),
    "doctor": ("agent.commands.doctor", "Check whether pinfold can run on this node."),
    "host-services": ("agent.commands.host_services", "Restrict the host's systemd services to the reserved CPUs."),
    "checkpoint": ("agent.commands.checkpoint", "Inspect, repair, import and export state files."),
    "config": ("agent.commands.config", "Check, show or reload the configuration."),
    "podresources": ("agent.commands.podresources", "Query the PodResources API as a monitoring agent does."),
    "queues": ("agent.commands.queues", "Show queue quotas, check resizes and simulate reclaim."),
    "scheduler-extender": ("agent.commands.scheduler_extender", "Let kube-scheduler choose nodes that can pin a pod."),
    "replay": ("agent.commands.replay", "Replay recorded decisions and compare the results."),
    "gather": ("agent.commands.gather", "Collect a support bundle."),
    "topology": ("agent.commands.topology", "Show the machine's sockets, NUMA nodes, caches and CPUs."),
    "docs": ("agent.commands.docs", "Read the manual."),
    "completion": ("agent.commands.about:completion", "Print a shell completion script."),
    "version": ("agent.commands.about:version", "Show the version and commit."),
    "help": ("agent.commands.about:usage", "Show the help for a command."),
}


class LazyGroup(click.Group):
    """A command group that imports each subcommand on demand, to reduce startup time."""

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

            suggestions = [f"did you mean {name}?" for name in get_close_matches(args[0], COMMANDS, 1)]
            ctx.fail(f"no such command: {args[0]}{'; ' if suggestions else ''}{''.join(suggestions)}")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, line) for name, (_, line) in COMMANDS.items()])


def _print_version(ctx: click.Context, param: click.Parameter, requested: bool) -> None:
    if requested and not ctx.resilient_parsing:
        from agent.version import version_text

        click.echo(version_text())
        ctx.exit()


@click.command(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version",
    is_flag=True,
    expose_value=False,
    is_eager=True,
    callback=_print_version,
    help="Show the version and commit, and exit.",
)
def cli() -> None:
    """Pin pods and services to exclusive CPUs and NUMA-local memory.

    Run `pinfold docs` to list the pages of the manual.

    \b
    Examples:
      pinfold demo
      pinfold doctor
      pinfold explain --help
    """


def main(args: list[str] | None = None) -> None:
    """Run the `pinfold` command line."""
    run_command(cli, "pinfold", args)


def run_command(command: click.Command, program: str, args: list[str] | None) -> None:
    """Run a command, print its error if it fails, and exit.

    Exit status: 0 success, 1 negative result (such as a rejected pod), 2 usage or input error, 3 environment error,
    141 broken pipe.
    """
    stdout = sys.stdout
    if isinstance(stdout, io.TextIOWrapper):  # do not fail on names that the locale cannot encode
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
        _print_error(error)
        sys.exit(error.exit_status)
    except OSError as error:
        if error.filename is None:
            raise
        _print_error(
            AgentError(f"{error.filename}: {error.strerror}", hint="check the path, its permissions and free space")
        )
        sys.exit(AgentError.exit_status)
    except SystemExit:
        if sys.stdout is not stdout:  # click replaces sys.stdout on EPIPE, for example when piped into `head`
            sys.exit(128 + signal.SIGPIPE)
        raise
    sys.exit(result if isinstance(result, int) else 0)


def _print_error(error: AgentError) -> None:
    from agent.formats.safe_text import visible
    from agent.log import ERROR_PREFIX, is_journal_stream

    text = f"pinfold: error: {error}" + (f"\n         hint:  {error.hint}" if error.hint else "")
    lines = visible(text, lines=True)  # escape control characters in untrusted names
    prefix = ERROR_PREFIX if is_journal_stream(sys.stderr) else ""
    for line in lines.splitlines():
        click.echo(prefix + line, err=True)


if __name__ == "__main__":
    main()

"""The `pinfold` entry point: imports only the requested subcommand, runs it and prints its errors."""

import importlib
import io
import os
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar

import click
lazy from click.shell_completion import CompletionItem

from pinfold.commands.common.environment import SOCKET_VARIABLE, find_ignored_variables
from pinfold.commands.common.group import CommandGroup
from pinfold.errors import AgentError
from pinfold.support.display.terminal_text import labelled
from pinfold.support.output import format_hint, print_line, print_lines
from pinfold.support.progress import show_progress
lazy from pinfold.support.log import ERROR_PREFIX, STDERR, is_journal_stream
lazy from pinfold.support.version import version_text

# Heading of --help -> command name -> (module[:attribute], summary). The summaries are kept here so that --help and
# completion import no command.
COMMANDS_BY_TASK: Mapping[str, Mapping[str, tuple[str, str]]] = frozendict(
    {
        "Getting started": {
            "demo": ("demo.command", "Run a short demo; no root required."),
            "run": ("run.command", "Run the agent in the foreground."),
            "status": ("status", "Show the CPUs and memory allocated to each pod."),
            "explain": ("explain.command", "Show where a pod would run, or why it is rejected."),
            "pin": ("pin.command:pin", "Pin a systemd service or container to exclusive CPUs."),
            "doctor": ("doctor", "Diagnose this node, the configuration and the agent."),
            "docs": ("docs.command", "Read the manual."),
        },
        "Inspecting the node": {
            "topology": ("topology", "Show the machine's sockets, NUMA nodes, caches and CPUs."),
            "podresources": ("podresources", "Query the PodResources API as a monitoring agent does."),
            "occupancy": ("occupancy.command", "Show what pods occupy, including pending resizes."),
        },
        "Host workloads": {
            "unpin": ("pin.command:unpin", "Undo `pinfold pin`."),
            "exec": ("exec", "Run a command on the CPUs and memory of a container."),
            "host-services": ("host_services", "Restrict the host's services to the reserved CPUs."),
        },
        "Managing the agent": {
            "config": ("config.command", "Check, show or reload the configuration."),
            "checkpoint": ("checkpoint.command", "Inspect, repair, import and export state files."),
            "pause": ("pause", "Pause or resume exclusive allocations."),
            "release": ("release", "Undo all CPU pinning until the agent is resumed."),
            "uninstall": ("uninstall", "Remove pinfold and its changes from this host."),
        },
        "Troubleshooting": {
            "gather": ("gather", "Collect a support bundle."),
            "replay": ("replay", "Replay recorded decisions and compare the results."),
        },
        "Other commands": {
            "completion": ("about:completion", "Print a shell completion script."),
            "version": ("about:version", "Show the version and commit."),
            "help": ("about:usage", "Show the help for a command."),
        },
        "Optional parts (alpha; off by default)": {
            "queues": ("queues.command", "Show queue quotas, check resizes and simulate reclaim."),
        },
        "Run by the Helm chart": {
            "scheduler-extender": ("scheduler_extender", "Let kube-scheduler choose nodes that can pin (alpha)."),
            "device-plugin": ("device_plugin", "Advertise the agent's free CPUs to the kubelet (alpha)."),
            "cleanup": ("cleanup", "Unpin a cluster's nodes after uninstalling pinfold."),
        },
    }
)
COMMANDS = frozendict({name: command for commands in COMMANDS_BY_TASK.values() for name, command in commands.items()})


class LazyGroup(CommandGroup):
    """A command group that imports each subcommand on demand, to reduce startup time."""

    synonyms: ClassVar[Mapping[str, str]] = frozendict(
        {
            **{name: f"checkpoint {name}" for name in ("repair", "import", "export")},
            **{name: f"config {name}" for name in ("check", "reload")},
            **dict.fromkeys(("resume", "unpause"), "pause --off"),
            **dict.fromkeys(("get", "list", "ls", "pods", "ps"), "status"),
            **dict.fromkeys(("describe", "why"), "explain"),
            **dict.fromkeys(("tour", "try"), "docs try"),
            "diagnose": "doctor",
            "lint": "explain --lint",
            "start": "run",
            "validate": "config check",
        }
    )

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, _, name = COMMANDS[cmd_name][0].partition(":")
        command: click.Command = getattr(importlib.import_module(f"pinfold.commands.{module}"), name or "command")
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        names = [CompletionItem(name, help=text) for name, (_, text) in COMMANDS.items() if name.startswith(incomplete)]
        return [*names, *click.Command.shell_complete(self, ctx, incomplete)]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))  # aligns the summaries of all sections
        for task, commands in COMMANDS_BY_TASK.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), summary) for name, (_, summary) in commands.items()])


def _print_version(ctx: click.Context, param: click.Parameter, requested: bool) -> None:
    if requested and not ctx.resilient_parsing:
        print_line(version_text())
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

    The agent keeps allocations across restarts, and serves them to monitoring agents through the PodResources API. Its
    occupancy reports tell schedulers and queue accounting what each pod occupies, including during in-place resizes.

    Run `pinfold docs` to list the pages of the manual.

    \b
    Examples:
      pinfold demo
      pinfold doctor
      pinfold occupancy --watch
      pinfold explain --help
    """
    print_lines((f"warning: {warning}" for warning in find_ignored_variables(os.environ)), err=True)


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
        color = False if os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb" else None
        with show_progress():
            result = command.main(args=args, prog_name=program, standalone_mode=False, color=color)
    except click.ClickException as error:
        _print_usage_error(error)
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
    except MemoryError:
        _print_error(AgentError("out of memory", hint="use a smaller input, or raise the memory limit of this command"))
        sys.exit(AgentError.exit_status)
    except SystemExit:
        if sys.stdout is not stdout:  # click replaces sys.stdout on EPIPE, for example when piped into `head`
            sys.exit(128 + signal.SIGPIPE)
        raise
    sys.exit(result if isinstance(result, int) else 0)


def _print_usage_error(error: click.ClickException) -> None:
    """Print one of click's errors, whose message may repeat an argument."""
    if isinstance(error, click.exceptions.NoArgsIsHelpError):
        error.show()
        return
    context = error.ctx if isinstance(error, click.UsageError) else None
    if context is not None:
        print_lines([*context.get_usage().split("\n"), f"Try '{context.command_path} --help' for help.", ""], err=True)
    message = error.format_message()
    if isinstance(error, click.MissingParameter):  # click lists the choices on separate lines
        message = " ".join(message.split())
    print_line(f"Error: {message}", err=True)


def _print_error(error: AgentError) -> None:
    prefix = ERROR_PREFIX if is_journal_stream(STDERR) else ""
    first, *others = error.lines
    if (socket := os.environ.get(SOCKET_VARIABLE)) and first.startswith(f"{Path(socket)}: "):
        error.hint = f"{error.hint}; this path is from {SOCKET_VARIABLE}".removeprefix("; ")
    lines = [labelled("pinfold: ", f"error: {first}"), *others, *([format_hint(error.hint)] if error.hint else [])]
    print_lines((prefix + line for line in lines), err=True)


if __name__ == "__main__":
    main()

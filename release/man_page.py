"""Generates man/ and completion/ from the click commands: `python -m release.man_page`.

Tests check that the committed files are up to date.
"""

import inspect
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click

from pinfold import __version__
from pinfold.commands.cli import cli
from pinfold.commands.kubectl import cli as plugin

CHECKOUT = Path(__file__).resolve().parents[1]
PAGE = CHECKOUT / "man" / "pinfold.1"
PLUGIN_PAGE = PAGE.with_name("kubectl-pinfold.1")
COMPLETIONS = {"bash": "pinfold.bash", "zsh": "_pinfold", "fish": "pinfold.fish"}
_FILES = (
    ("/etc/pinfold/config.yaml, /etc/pinfold/config.d/*.yaml", "configuration"),
    ("/etc/pinfold/manifests/", "pod manifests, in standalone mode"),
    ("/var/lib/pinfold/pinfold_state", "the saved allocations; accessible only to root"),
    ("/run/pinfold/pod-resources/kubelet.sock", "the PodResources API, for monitoring agents"),
    ("/run/pinfold/control.sock", "the control socket, used by the commands; accessible only to root"),
)
_EXIT_STATUSES = (
    ("0", "success"),
    ("1", "negative result, such as a rejected pod or a failed check"),
    ("2", "usage or input error"),
    ("3", "environment error, such as a missing permission, an unreachable agent or a full disk"),
)


def page() -> str:
    """Return the manual page in man(7) format."""
    lines = _program(cli, "pinfold", "pin pods and services to exclusive CPUs and NUMA-local memory")
    lines += [".SH EXIT STATUS", *_table(_EXIT_STATUSES), ".SH FILES", *_table(_FILES)]
    lines += [".SH SEE ALSO", ".BR systemd (1),", ".BR cgroups (7),", ".BR cpuset (7)"]
    return "\n".join(lines) + "\n"


def plugin_page() -> str:
    """Return the manual page of the kubectl plugin in man(7) format."""
    lines = _program(plugin, "kubectl pinfold", "show the CPU pinning of a cluster's nodes and pods")
    return "\n".join([*lines, ".SH SEE ALSO", ".BR pinfold (1)"]) + "\n"


def _program(group: click.Group, program: str, summary: str) -> list[str]:
    context, file = click.Context(group, info_name=program), _escape(program.replace(" ", "-"))
    lines = [
        f'.TH {file.upper()} 1 "" "pinfold {__version__}" "User Commands"',
        ".SH NAME",
        rf"{file} \- {_escape(summary)}",
        ".SH SYNOPSIS",
        rf"\fB{program}\fR [\fIOPTIONS\fR] \fICOMMAND\fR [\fIARGS\fR]...",
        ".SH DESCRIPTION",
        *_paragraphs(group.help or ""),
        ".SH COMMANDS",
    ]
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        lines += _command(command, click.Context(command, info_name=name, parent=context))
    return lines


def _command(command: click.Command, context: click.Context) -> Iterator[str]:
    pieces = " ".join(command.collect_usage_pieces(context))
    yield f".SS {context.command_path} {_escape(pieces)}"
    yield from _paragraphs(command.help or "")
    records = [each.get_help_record(context) for each in command.get_params(context)]
    for option, text in filter(None, records):
        if text and "--help" not in option:
            yield from (".TP", rf"\fB{_escape(option)}\fR", _escape(text))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            yield from _command(below, click.Context(below, info_name=name, parent=context))


def _paragraphs(text: str) -> Iterator[str]:
    """Convert click help text to man paragraphs. A paragraph that begins with \\b keeps its line breaks."""
    for paragraph in inspect.cleandoc(text).split("\n\n"):
        if paragraph.startswith("\b\n"):
            yield from (".PP", ".nf", *map(_escape, paragraph.removeprefix("\b\n").splitlines()), ".fi")
        else:
            yield from (".PP", _escape(" ".join(paragraph.split())))


def _table(rows: tuple[tuple[str, str], ...]) -> Iterator[str]:
    for name, text in rows:
        yield from (".TP", rf"\fB{_escape(name)}\fR", _escape(text))


def _escape(text: str) -> str:
    escaped = text.replace("\\", r"\e").replace("-", r"\-")
    return rf"\&{escaped}" if escaped.startswith((".", "'")) else escaped


def completion(shell: str) -> str:
    """Return a shell's completion script. The script queries pinfold at run time, so it cannot become outdated."""
    environment = {**os.environ, "_PINFOLD_COMPLETE": f"{shell}_source"}
    command = [sys.executable, "-c", "from pinfold.commands.cli import main; main()"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout


def main() -> None:
    """Write the manual page and the completion scripts."""
    PAGE.parent.mkdir(exist_ok=True)
    PAGE.write_text(page(), encoding="utf-8")
    PLUGIN_PAGE.write_text(plugin_page(), encoding="utf-8")
    for shell, name in COMPLETIONS.items():
        path = CHECKOUT / "completion" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(completion(shell), encoding="utf-8")


if __name__ == "__main__":
    main()

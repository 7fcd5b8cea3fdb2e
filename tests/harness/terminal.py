"""Runs a command in a pseudo-terminal, and returns the lines that a user would see."""

import contextlib
import os
import pty
import re
import subprocess
import sys
import termios
import unicodedata
from collections.abc import Iterable, Mapping, Sequence

PINFOLD = (sys.executable, "-m", "pinfold")
_OWN_COLORS = re.compile(r"\x1b\[(?:0|1|3[123])m")


def in_terminal(command: Sequence[str], columns: int, environment: Mapping[str, str] = os.environ) -> list[str]:
    """Return the lines that stay of standard output and standard error, without pinfold's own colors."""
    return render_screen(capture_terminal(command, columns, environment))[:-1]


def capture_terminal(command: Sequence[str], columns: int, environment: Mapping[str, str]) -> str:
    """Return all that the command writes to the terminal."""
    controller, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, columns))
    variables = {name: value for name, value in environment.items() if name != "COLUMNS"}
    output = b""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=terminal, stderr=terminal, env=variables):
        os.close(terminal)
        with contextlib.suppress(OSError):  # EIO, once the command has closed the terminal
            while data := os.read(controller, 1 << 16):
                output += data
    os.close(controller)
    return output.decode()


def render_screen(output: str) -> list[str]:
    """Return the lines on the screen. Text after a carriage return overwrites its line, as a slow command's progress does."""
    lines = []
    for line in _OWN_COLORS.sub("", output).split("\r\n"):
        shown = ""
        for part in line.split("\r"):
            shown = part + shown[columns_of(part) :].rstrip()
        lines.append(shown)
    return lines


def columns_of(line: str) -> int:
    return sum(2 if unicodedata.east_asian_width(each) in "WF" else 1 for each in line)


def too_wide(lines: Iterable[str], columns: int) -> list[str]:
    return [line for line in lines if columns_of(line) > columns]

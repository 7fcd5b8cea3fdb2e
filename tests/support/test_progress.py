"""A slow command shows its progress on a terminal, apart from its output."""

import os
import select
import sys
import threading
import time
from contextlib import contextmanager, suppress

import click
import pytest

from pinfold.commands.cli import run_command
from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.errors import AgentError
from pinfold.support import progress
from pinfold.support.output import print_document, print_line
from pinfold.support.progress import report_progress
from tests.harness.terminal import render_screen


class Terminal:
    def __init__(self, outer):
        self.outer, self.received = outer, ""

    def wait_for(self, text):
        start = len(self.received)
        while text not in self.received[start:]:
            assert select.select([self.outer], [], [], 60)[0], self.received
            self.received += os.read(self.outer, 4096).decode()

    def read_screen(self):
        """Return the lines that a user sees once the command has ended."""
        with suppress(OSError):
            while data := os.read(self.outer, 4096):
                self.received += data.decode()
        return render_screen(self.received)


@pytest.fixture(autouse=True)
def no_delay(monkeypatch):
    monkeypatch.setattr(progress, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(progress, "_REDRAW_SECONDS", 0.001)


@contextmanager
def open_terminal():
    outer, inner = os.openpty()
    try:
        with os.fdopen(inner, "w") as stream, pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "stdout", stream)
            patch.setattr(sys, "stderr", stream)
            yield Terminal(outer), stream
    finally:
        os.close(outer)


def run_on_terminal(work):
    with open_terminal() as (terminal, stream):
        with pytest.raises(SystemExit):
            run_command(click.Command("slow", callback=lambda: work(terminal)), "pinfold", [])
        stream.close()
        return terminal.read_screen()


def has_progress_thread():
    return "progress" in [thread.name for thread in threading.enumerate()]


def test_progress_leaves_no_trace_in_the_output_or_the_error():
    def work(terminal):
        report_progress("reading a file with a long name")
        terminal.wait_for("reading a file with a long name ... ")
        print_line("result")
        report_progress("searching \x1b[2J")
        terminal.wait_for("searching \\x1b[2J")
        raise AgentError("no", hint="")

    assert run_on_terminal(work)[:2] == ["result", "pinfold: error: no"]
    assert not has_progress_thread()


def test_progress_is_gone_when_the_command_ends():
    assert run_on_terminal(lambda terminal: terminal.wait_for("working ... ")) == [""]


def test_progress_is_not_drawn_over_a_prompt():
    def work(terminal):
        terminal.wait_for("working")
        print_document("Password:", end_line=False, err=True)
        time.sleep(0.05)

    assert run_on_terminal(work) == ["Password:"]


def test_command_that_runs_until_it_is_stopped_has_no_progress():
    def work(terminal):
        run_until_stopped()
        print_line(str(has_progress_thread()))

    assert run_on_terminal(work) == ["False", ""]


def test_pipe_gets_no_progress(capfd):
    with pytest.raises(SystemExit):
        run_command(click.Command("slow", callback=lambda: print_line(str(has_progress_thread()))), "pinfold", [])
    assert capfd.readouterr() == ("False\n", "")

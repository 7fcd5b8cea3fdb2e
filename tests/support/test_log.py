"""Tests of the format of log lines and errors on the journal, a terminal, and other streams."""

import ast
import contextlib
import json
import logging
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import pinfold
from pinfold.support.log import JSONFormatter, PlainFormatter, is_journal_stream
from tests.harness.start_gate import gated
from tests.harness.state_managers import rules
from tests.policies.nodes import machine, managers, pod

REFUSED = [sys.executable, "-m", "pinfold", "config", "show", "--set", "cpuManagerPolicie=static"]


def stderr_lines(command: list[str], log: Path, journal: str | None) -> list[str]:
    """Run a command and return its stderr lines. `journal` controls whether JOURNAL_STREAM identifies that stream."""
    with log.open("w") as stream:
        facts = os.fstat(stream.fileno())
        environment = dict(os.environ)
        environment.pop("JOURNAL_STREAM", None)
        if journal is not None:
            environment["JOURNAL_STREAM"] = journal.format(f"{facts.st_dev}:{facts.st_ino}")
        subprocess.run(command, stdin=subprocess.DEVNULL, stderr=stream, env=environment, timeout=60, check=False)
    return log.read_text().splitlines()


@pytest.mark.long
@pytest.mark.parametrize(
    ("journal", "prefix"),
    [
        pytest.param(None, "", id="no journal"),
        pytest.param("{}", "<3>", id="the journal reads it"),
        pytest.param("8:1", "", id="the variable of a service that a shell came from"),
    ],
)
def test_command_errors_are_written_to_journald_at_error_priority(
    tmp_path: Path, journal: str | None, prefix: str
) -> None:
    error, hint = stderr_lines(REFUSED, tmp_path / "log", journal)
    assert error == f"{prefix}pinfold: error: flag: cpuManagerPolicie: unknown key"
    assert hint.startswith(f"{prefix}         hint:")


def test_closed_stream_is_not_detected_as_journald() -> None:

    assert not is_journal_stream(-1)


LOG = (
    "import logging; from pinfold.support.log import log_event, configure_logging; configure_logging(); "
    "log_event(logging.getLogger(), {}, 'event', cpus='1-2')"
)


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("level", "priority"), [("logging.INFO", 6), ("logging.WARNING", 4), ("logging.ERROR", 3)])
def test_journald_log_lines_start_with_a_priority_prefix(tmp_path: Path, level: str, priority: int) -> None:
    assert stderr_lines([sys.executable, "-c", LOG.format(level)], tmp_path / "log", "{}") == [
        f"<{priority}>event cpus=1-2"
    ]


def test_logs_are_json_if_stream_is_neither_journal_nor_terminal(tmp_path: Path) -> None:
    (line,) = stderr_lines([sys.executable, "-c", LOG.format("logging.INFO")], tmp_path / "log", "8:1")
    assert {key: value for key, value in json.loads(line).items() if key != "time"} == {
        "level": "info",
        "event": "event",
        "cpus": "1-2",
    }


UNREAD = """
import logging, time
from pinfold.support.log import log_event, configure_logging
configure_logging()
began = time.monotonic()
for number in range(30_000):
    log_event(logging.getLogger(), logging.INFO, "event", number=number)
print(time.monotonic() - began < 30, flush=True)
input()
log_event(logging.getLogger(), logging.INFO, "last")
"""


@pytest.mark.long
def test_stalled_log_reader_does_not_block_the_process() -> None:
    program = subprocess.Popen(
        [sys.executable, "-c", UNREAD], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert program.stdin
    assert program.stdout
    assert program.stderr
    assert program.stdout.readline() == "True\n"
    heard = [json.loads(program.stderr.readline()) for _ in range(10_000)]
    assert [line["number"] for line in heard] == [str(number) for number in range(10_000)]
    time.sleep(1)  # let the queued lines drain
    program.stdin.write("\n")
    program.stdin.flush()
    rest = program.stderr.read()
    assert program.wait(20) == 0
    *_, dropped, last = map(json.loads, rest.splitlines())
    assert (dropped["event"], last["event"]) == ("log lines dropped: their reader had stopped", "last")
    assert 0 < int(dropped["lines"]) < 20_000


@pytest.mark.long
def test_process_exits_although_its_log_is_not_read() -> None:
    program = subprocess.Popen(
        [sys.executable, "-c", UNREAD], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert program.stdin
    assert program.stdout
    program.stdout.readline()
    program.stdin.write("\n")
    program.stdin.flush()
    assert program.wait(30) == 0


@pytest.mark.long(light=True)
def test_full_disk_leaves_no_partial_log_lines(tmp_path: Path) -> None:
    script = """
import logging, resource, signal, sys
from pinfold.support.log import configure_logging
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
configure_logging()
log = logging.getLogger()
def write(first, last, most):
    resource.setrlimit(resource.RLIMIT_FSIZE, (most, resource.RLIM_INFINITY))
    for number in range(first, last):
        log.info("line %d", number)
    logging.getLogger().handlers[0].flush()
write(0, 30, 1000)
write(30, 40, resource.RLIM_INFINITY)
"""
    path = tmp_path / "log"
    with path.open("wb") as log:
        subprocess.run([sys.executable, "-c", script], stderr=log, stdin=subprocess.DEVNULL, check=True)
    found = []
    for line in path.read_text().splitlines():
        with contextlib.suppress(ValueError):  # the truncated line
            found.append(json.loads(line))
    (lost,) = [number for number, line in enumerate(found) if line["event"].startswith("log lines lost")]
    assert [line["event"] for line in found[:lost]] == [f"line {number}" for number in range(lost)]
    assert [line["event"] for line in found[lost + 1 :]] == [f"line {number}" for number in range(30, 40)]
    assert int(found[lost]["lines"]) == 30 - lost


@pytest.mark.parametrize("color", [True, False])
def test_terminal_output_is_plain_text_with_control_characters_escaped(
    monkeypatch: pytest.MonkeyPatch, *, color: bool
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", "" if color else "1")
    record = logging.makeLogRecord(
        {"levelno": logging.WARNING, "levelname": "WARNING", "msg": "refused", "facts": {"pod": "a\x1b[2J\nb"}}
    )
    line = PlainFormatter(journal=False).format(record).partition(" ")[2]
    level = "\x1b[33mwarning\x1b[0m" if color else "warning"
    assert line == f"{level} refused pod=a\\u001b[2J\\nb"


@pytest.mark.long
def test_log_event_names_contain_no_formatted_values() -> None:
    calls = [
        (path.name, node)
        for path in Path(pinfold.__file__).parent.rglob("*.py")
        if path.parent.name != "client"  # a library: it logs through its caller's handlers, which show only the message
        if "getLogger" in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
        if node.func.attr in ("debug", "info", "warning", "error", "exception")
        and ast.unparse(node.func.value) in ("log", "_log")
    ]
    assert calls
    assert [
        f"{name}:{call.lineno}" for name, call in calls if call.args[1:] or isinstance(call.args[0], ast.JoinedStr)
    ] == []


def test_terminal_shows_a_resize_by_its_sizes_and_programs_get_the_event(tmp_path, caplog):
    with caplog.at_level(logging.INFO), gated(tmp_path, rules(managers(machine({0: "0-7"})))) as node:
        node.list_pod(pod("web", cpu="2"))
        node.list_pod(pod("web", cpu="3"))
        cpus = node.daemon.call("status", {})["pods"][-1]["containers"][0]["cpus"]
    (record,) = [record for record in caplog.records if record.msg == "resize-completed"]
    assert (
        PlainFormatter(journal=False).format(record).endswith(f"resize-completed pod=test/pod-web cpu=2->3 cpus={cpus}")
    )
    assert PlainFormatter(journal=True).format(record).endswith(f"uid=web cpu=2->3 cpus={cpus}")
    assert "Pod resize completed: {" in JSONFormatter().format(record)

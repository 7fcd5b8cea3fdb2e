"""`pinfold pin` and `unpin` receive a real signal at each of their steps, or lose their terminal."""

import itertools
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace

import pytest
from click.testing import CliRunner

from pinfold.commands.pin.command import pin, unpin
from pinfold.support.process.interruptions import Interruptions
from tests.harness.service_node import Node
from tests.harness.state_managers import T8
from tests.policies import nodes

SIGNALS = (signal.SIGHUP, signal.SIGTERM, signal.SIGINT)
STEPS = {"connect", "mkdir", "fsync", "rename", "replace", "unlink", "rmdir"}  # each request and change of a file
TOO_LATE = "Warning: the command was interrupted too late to undo the change"


class KilledError(Exception):
    """Stands for the end of the process. Its argument is the host's state at that moment."""


@pytest.fixture
def machine(tmp_path, monkeypatch):
    made = Node(tmp_path)
    monkeypatch.setattr(
        "pinfold.commands.pin.command._create_host_clients",
        lambda socket: replace(made.host, interruptions=Interruptions()),
    )
    with made.manager.listening():
        yield made


@pytest.fixture
def node(machine):
    with machine.agent():
        machine.restart()
        yield machine


def observe(node):
    allocations = {name: (pod["cpus"], pod["memory"]) for name, pod in node.pods().items()}
    return node.files(), allocations, node.db["Slice"], node.cpus(), set(node.active)


@contextmanager
def signal_handlers(handler):
    earlier = {number: signal.signal(number, handler) for number in SIGNALS}
    try:
        yield
    finally:
        for number, each in earlier.items():
            signal.signal(number, each)


def run(node, command, arguments, is_due, number=signal.SIGHUP, *, repeats=False, is_ignored=False):
    """Run a command, and send it a signal after the first step at which `is_due()`; with `repeats`, at all later ones."""
    sent = []

    def die(*_):
        sys.setprofile(None)
        raise KilledError(observe(node))

    def after_call(frame, event, function):
        is_step = event == "c_return" and function.__name__ in STEPS and not isinstance(function.__self__, str)
        if is_step and (repeats if sent else is_due()):
            sent.append(SIGNALS[len(sent) % len(SIGNALS)] if sent else number)
            signal.raise_signal(sent[-1])

    with signal_handlers(signal.SIG_IGN if is_ignored else die):
        sys.setprofile(after_call)
        try:
            result = CliRunner().invoke(command, [*arguments, f"--socket={node.folder / 'control.sock'}"])
        finally:
            sys.setprofile(None)
    return result if sent else None


def interrupt_each_step(node, command, arguments, number):
    for step in itertools.count():
        steps = itertools.count()
        result = run(node, command, arguments, lambda: next(steps) == step, number, repeats=True)  # noqa: B023
        if result is None:
            return
        yield result


def count_rollbacks(node, arguments, number):
    """Interrupt `pin` at each step until it finishes, and check that it has changed nothing before."""
    before = observe(node)
    for count, result in enumerate(interrupt_each_step(node, pin, arguments, number)):
        if not isinstance(result.exception, KilledError):
            assert (result.exit_code, result.output.splitlines()[-1]) == (0, TOO_LATE)
            return count
        assert result.exception.args[0] == before, f"step {count}"
    return count + 1


def has_changed(path):
    text = path.read_text() if path.exists() else None
    return lambda: (path.read_text() if path.exists() else None) != text


@pytest.mark.parametrize("number", SIGNALS)
def test_a_signal_after_the_manifest_is_written_rolls_a_first_pin_back(node, number):
    before = observe(node)
    result = run(node, pin, ["db", "--cpu=2"], has_changed(node.manifests / "pin-db.yaml"), number)
    assert result.exception.args == (before,)


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("arguments", "number"),
    [(["db", "--cpu=2", "--memory=1Gi"], signal.SIGHUP), (["--container", "shop", "--cpu=2"], signal.SIGINT)],
)
def test_a_signal_at_any_step_rolls_a_first_pin_back(node, arguments, number):
    assert count_rollbacks(node, arguments, number) > 10


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("option", "number"),
    list(zip(("--cpu=5", "--cpu=1", "--memory=512Mi"), SIGNALS, strict=True)),
)
def test_a_signal_at_any_step_rolls_a_resize_back(machine, option, number):
    with machine.agent(managers=nodes.managers(T8, memory_policy="Static")):
        machine.pin(cpu="3", memory="1Gi")
        machine.restart()
        before = observe(machine)
        result = run(machine, pin, ["db", option], has_changed(machine.manifests / "pin-db.yaml"), number)
        assert result.exception.args == (before,)
        assert count_rollbacks(machine, ["db", option], number) > 10


@pytest.mark.long(light=True)
def test_an_interrupted_resize_finishes_if_another_pod_has_taken_its_cpus(node):
    node.pin("waiting", container=True, cpu="4")
    waiting = node.manifests / "pin-waiting.yaml"
    text = waiting.read_text()
    node.unpin("waiting", container=True)
    node.pin(cpu="6")
    node.restart()
    waiting.write_text(text)
    result = run(node, pin, ["db", "--cpu=2"], has_changed(node.manifests / "pin-db.yaml"))
    assert (result.exit_code, result.output.splitlines()[-1]) == (0, TOO_LATE)
    assert (node.cpus(), node.pods()["waiting"]["cpus"]) == ("1-2", "3-6")


@pytest.mark.long(light=True)
def test_a_signal_at_any_step_of_unpin_leaves_the_whole_pin_or_none(node):
    node.stop()
    node.pin(cpu="2")
    pinned, outcomes = (node.files(), node.pods()), set()
    node.cpus = lambda: ""  # the service does not run
    for result in interrupt_each_step(node, unpin, ["db"], signal.SIGTERM):
        outcomes.add(result.exit_code)
        if isinstance(result.exception, KilledError):
            assert (result.exception.args[0][0], node.pods()) == pinned
        else:
            assert (result.exit_code, node.files(), node.pods(), node.db["Slice"]) == (0, {}, {}, "system.slice")
            node.pin(cpu="2")
    assert len(outcomes) == 2


def test_a_signal_that_the_caller_ignores_does_not_stop_the_command(node):
    result = run(node, pin, ["db", "--cpu=2"], has_changed(node.manifests / "pin-db.yaml"), is_ignored=True)
    assert (result.exit_code, node.pods()["db"]["cpus"]) == (0, "1-2")


_COMMAND = """
import fcntl, os, pathlib, sys, termios
from pinfold.commands import cli
from pinfold.commands.pin import command as pin
folder, has_hangup = pathlib.Path(sys.argv[1]), sys.argv[2] == "True"
pin._create_host_clients = lambda socket: pin.HostClients(pin.ControlClient(socket), pin.SystemdBus(folder), folder / "system")
outer, terminal = os.openpty()
if has_hangup:
    fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
os.dup2(terminal, 1), os.dup2(terminal, 2)
still_open = [outer]
sys.addaudithook(lambda event, _: event == "os.rename" and still_open and os.close(still_open.pop()))
cli.main(["pin", "--container", "shop", "--cpu=2", f"--socket={folder / 'control.sock'}"])
"""


@pytest.mark.long
@pytest.mark.parametrize(("has_hangup", "status", "pods"), [(True, -signal.SIGHUP, []), (False, 0, ["shop"])])
def test_the_exit_status_tells_the_outcome_if_the_terminal_has_gone(node, has_hangup, status, pods):
    command = [sys.executable, "-c", _COMMAND, os.fspath(node.folder), str(has_hangup)]
    assert subprocess.run(command, stdout=subprocess.PIPE, start_new_session=True, check=False).returncode == status
    assert (list(node.pods()), bool(node.files())) == (pods, bool(pods))

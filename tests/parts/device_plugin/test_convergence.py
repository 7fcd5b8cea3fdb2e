"""After kills, freezes and restarts of the kubelet at any moment, the kubelet has a live plugin with the newest list.

`PINFOLD_PLUGIN_SEEDS=[1,2]` selects other sequences.
"""

import json
import os
import queue
import random
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress

import pytest

from tests.harness.waiting import wait_until
from tests.parts.device_plugin.node import plugin_node

SEEDS = json.loads(os.environ.get("PINFOLD_PLUGIN_SEEDS", "[0, 1]"))
CHANGES = ("roll_out", "start_process", "stop_process", "kill_process", "replace_agent", "restart_kubelet")
FAULTS = ("kill_process", "kill_agent", "stop_process", "freeze_process", "freeze_agent", "restart_kubelet")
ROUNDS = 4
QUIET_SECONDS = 1.5  # longer than any pause within a handover


class Outages:
    """Each method does nothing if it has no subject."""

    def __init__(self, node, stack, chance):
        self.node, self.chance = node, chance
        self.agent = None
        self.processes, self.frozen, self.history = [], [], []
        self.free = 1
        self._stack = stack
        self._kubelet = stack.enter_context(ExitStack())
        self._kubelet.enter_context(node.kubelet.running())
        self._problem = node.log.with_name("problem")

    def start_process(self):
        if len(self._list_processes()) < 3:
            self.processes.append(self.node.start_process("--stop-timeout=2"))

    def roll_out(self):
        old = self._list_processes()
        self.start_process()
        for process in old:
            process.terminate()

    def stop_process(self):
        self._signal_a_process(signal.SIGTERM)

    def kill_process(self):
        self._signal_a_process(signal.SIGKILL)

    def freeze_process(self):
        self.frozen += self._signal_a_process(signal.SIGSTOP)

    def start_agent(self):
        if self.agent is None:
            self._problem.write_text("")
            command = [sys.executable, "-m", "tests.parts.device_plugin.agent_process", self.node.directory.path]
            self.agent = subprocess.Popen([*command, self._problem], stdin=subprocess.PIPE, bufsize=0)
            self._stack.enter_context(self.agent)
            self._stack.callback(self.agent.kill)
            self.publish()

    def replace_agent(self):
        if self.agent is not None:
            self.agent.stdin.close()
            assert self.agent.wait(30) == 0
            self.agent = None
        self.start_agent()

    def kill_agent(self):
        if self.agent is not None:
            self.agent.kill()
            self.agent.wait()
            self.agent = None

    def freeze_agent(self):
        if self.agent is not None:
            self.agent.send_signal(signal.SIGSTOP)
            self.frozen.append(self.agent)

    def restart_kubelet(self):
        self._kubelet.close()
        self._kubelet.enter_context(self.node.kubelet.running())

    def publish(self):
        self.free = self.free % 60 + 1
        self.agent.stdin.write(b"%d\n" % self.free)

    def play_round(self):
        """Make a change, and add a fault within one of the registrations that it causes."""
        change, fault = self.chance.choice(CHANGES), self.chance.choice(FAULTS)
        number = self.chance.randrange(6)  # a registration has two moments
        self.history.append((change, fault, number))
        moments, resume = queue.Queue(), threading.Event()
        remaining = iter(range(number, -1, -1))

        def pause():
            if next(remaining, None) == 0:
                moments.put(None)
                resume.wait(0.5)  # a kubelet cannot stop while it waits here

        self.node.kubelet.during_registration = pause
        getattr(self, change)()
        with suppress(queue.Empty):
            moments.get(timeout=QUIET_SECONDS)
        getattr(self, fault)()
        resume.set()
        while self.frozen:
            time.sleep(self.chance.uniform(0, 3))
            self.frozen.pop().send_signal(self.chance.choice([signal.SIGCONT, signal.SIGKILL]))
        time.sleep(QUIET_SECONDS)
        if self.agent is not None and self.agent.poll() is not None:
            self.agent = None

    def require_convergence(self):
        """An update could hide that the kubelet has marked the tokens as unhealthy, so check without one first."""
        kubelet = self.node.kubelet

        def describe():
            state = (kubelet.healthy(), self.free, kubelet.admit(), self._problem.read_text())
            return f"{self.history}\n{state}\n{self.node.log.read_text()}"

        def has_converged():
            return kubelet.healthy() == {0: self.free} and kubelet.admit() and self._problem.read_text() == "[]"

        if self.agent is None:
            if self.node.directory.saved_tokens.exists():
                wait_until(lambda: not self._list_processes() or kubelet.admit(), describe)
            self.start_agent()
        wait_until(has_converged, describe)
        self.publish()
        wait_until(has_converged, describe)
        statuses = {process.poll() for process in self.processes}
        assert statuses <= {None, 0, -signal.SIGKILL, -signal.SIGTERM}, describe()

    def _list_processes(self):
        return [process for process in self.processes if process.poll() is None]

    def _signal_a_process(self, number):
        running = self._list_processes()
        chosen = self.chance.sample(running, min(len(running), 1))
        for process in chosen:
            process.send_signal(number)
        return chosen


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_kubelet_ends_with_a_live_plugin_and_the_newest_list(tmp_path, seed):
    with plugin_node(tmp_path, tracks_sockets=seed % 4 == 1) as node, ExitStack() as stack:
        node.log.touch()
        outages = Outages(node, stack, random.Random(seed))
        outages.require_convergence()
        for _ in range(ROUNDS):
            outages.play_round()
            outages.require_convergence()

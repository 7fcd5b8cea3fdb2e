"""Real plugin processes and the agent's side of the plugin, in the directory of a fake kubelet."""

import signal
import threading
from contextlib import ExitStack, contextmanager
from itertools import count

from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.parts.device_plugin.in_agent import AgentPlugin
from pinfold.reconcile.tokens.cpu_tokens import CPUToken
from pinfold.support.servers.loop import ServingLoop
from tests.harness.forked import PINFOLD, start_process
from tests.harness.waiting import wait_for_value, wait_until
from tests.parts.device_plugin.kubelet import DeviceManager


def tokens(free):
    """Return a constant list in which this many tokens carry NUMA node 0."""
    return [CPUToken(f"0-{index}", 0 if index < free else None, True) for index in range(64)]


class Node:
    def __init__(self, path, stack, **kubelet):
        self.directory = PluginDirectory(path)
        self.kubelet = DeviceManager(path, **kubelet)
        self.log = path.with_name("log")
        self.agent = None
        self._stack = stack
        self.loop = stack.enter_context(ServingLoop())
        self._amounts = count(1)
        stack.callback(lambda: self.agent and self.stop_agent())

    def start_agent(self):
        self.agent = AgentPlugin(self.loop, self.directory, lambda: None)
        self.agent.start()

    def stop_agent(self):
        """Close the agent's sockets without a warning, as a crash does."""
        agent, self.agent = self.agent, None
        agent.stop()

    def update(self):
        """Publish a new list, and wait until the kubelet has it and the agent sees no problem."""
        free = next(self._amounts)
        self.agent.publish(tokens(free))
        wait_for_value(lambda: (self.kubelet.healthy(), self.agent.problem), ({0: free}, None))
        return free

    def start_process(self, *flags):
        """Start `pinfold device-plugin`, and wait until it listens."""
        before = set(self.directory.list_process_sockets())
        with self.log.open("a") as log:
            process = start_process([*PINFOLD, "device-plugin", f"--directory={self.directory.path}", *flags], log, log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        wait_until(lambda: set(self.directory.list_process_sockets()) - before, self.log.read_text)
        return process

    def wait_until_process_is_the_plugin(self):
        """Wait until the kubelet depends neither on the agent, nor on a step that the process has yet to take."""
        server = self.agent._server
        wait_until(lambda: server.report == "" and not server.is_needed, self.log.read_text)

    def stop_process(self, process):
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0, self.log.read_text()

    @contextmanager
    def without_outage(self):
        """Admit pods all the time, and require that none is rejected."""
        outages, results, is_over = self.kubelet.outages, [], threading.Event()

        def admit():
            results.append(self.kubelet.admit())
            while not is_over.wait(0.02):
                results.append(self.kubelet.admit())
            results.append(self.kubelet.admit())

        thread = threading.Thread(target=admit)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()
        assert (set(results), self.kubelet.outages) == ({True}, outages), self.log.read_text()


@contextmanager
def plugin_node(tmp_path, **kubelet):
    with ExitStack() as stack:
        yield Node(tmp_path / "p", stack, **kubelet)

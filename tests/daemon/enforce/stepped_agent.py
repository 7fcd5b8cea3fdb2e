"""The backend, the start gate and the reconcile loop, built from a configuration as in `pinfold run`, but run step by step.

Only one thread works at a time, and the clock advances only when a wait of the gate expires. A history therefore repeats exactly.
"""

import errno
import time
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from pinfold.config.resolve.kubelet.settings import discover_kubelet
from pinfold.config.schema import Config
from pinfold.daemon import loop
from pinfold.daemon.decide.rules import ConfiguredRules
from pinfold.daemon.enforce import memory_reclaimer
from pinfold.daemon.enforce.host_isolation import HostIsolation, build_isolator
from pinfold.daemon.gate import nri_connection
from pinfold.daemon.gate import waits as start_waits
from pinfold.daemon.inbox import ControlRequest, Inbox
from pinfold.daemon.loop_io import LoopInputs, LoopOutputs
from pinfold.daemon.observe.observer import PodSources
from pinfold.daemon.publish.publisher import Publisher
from pinfold.daemon.release_cleanup import CgroupAccess, connect_to_runtime, widen_stored_cpusets
from pinfold.enforcement.formats.nri import NRIError, Runtime
from pinfold.startup import backends
from pinfold.startup.run import build_start_gate
from pinfold.status.node_view import NodeSnapshots
from pinfold.status.series import Counters
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.process.worker import Worker
from pinfold.support.servers.health import HealthChecks
from tests.daemon.enforce.remembering_node import DirectBus, RememberingNode
from tests.daemon.simulation import Disk
from tests.harness.state_managers import started


class Killed(BaseException):
    """The agent's process has ended. No handler of the agent catches this."""


class SteppedAgent:
    """One process of the agent.

    before_write: called with the file or the unit before each write of the loop. The loop is busy until it returns.
    after_write: called after each write of the loop or the gate.
    feeds: the pod sources; by default, the node itself.
    """

    def __init__(
        self, node: RememberingNode, config: Config, disk: Disk, runtime_name: str, *, feeds=(), reporter=None
    ) -> None:
        self.node = node
        self.config = config
        self.before_write: Callable[[str], None] = lambda subject: None
        self.after_write: Callable[[], None] = lambda: None
        self.is_busy = False  # whether the loop cannot take another step now
        self.is_killed = False
        self.inbox = Inbox()
        self._runtime = Runtime(runtime_name, "2.1.0", "0.8.0", 2.0)
        self._now = time.monotonic()
        self._stack = ExitStack()
        self._replace_time()
        self._kubelet = discover_kubelet(config)
        files = SimpleNamespace(**{name: getattr(node.kernel, name) for name in ("read", "children", "mkdir", "rmdir")})
        files.write = self._write_file
        self._access = CgroupAccess(files, DirectBus(node.kernel.root.parent, node.manager, self._writing))
        backend = backends.build_backend(config, self._stack, kernel=files, bus=self._access.bus)
        enforcement = backend.enforcement
        enforcement.progress.wait_for = self._wait_for
        rules = ConfiguredRules(config, lambda: config)
        self.manager = self._stack.enter_context(started(Path(config.state.directory), rules.rules, disk))
        checks = HealthChecks()
        counters = self.counters = Counters()
        sources = PodSources(feeds or [node], checks)
        host = HostIsolation(build_isolator(config), frozenset)
        self.gate = build_start_gate(config, self.manager, counters, self.inbox, sources, enforcement, host)
        publisher = Publisher(self.manager, checks, NodeSnapshots(), lambda answers: None, reporter=reporter)
        self.publisher = publisher
        inputs = LoopInputs(sources=sources, rules=rules, gate=self.gate)
        outputs = LoopOutputs(publisher=publisher, health_checks=checks, counters=counters)
        self.events = []  # of the memory decreases
        self._reclaim_seconds = 0.0
        self._is_reclaiming = False
        self.reclaimer = memory_reclaimer.MemoryReclaimer(
            enforcement.hierarchy, enforcement.kubelet, files, self.events.append, lambda: self._reclaim_seconds
        )
        self._daemon = loop.Daemon(self.inbox, self.manager, enforcement, inputs, outputs, [self.reclaimer])
        node.on_report = self.inbox.notify

    # --- the process ---

    def start(self) -> None:
        self._run(self._daemon.run_first_iteration)
        self.connect()

    def stop(self) -> None:
        """Stop cleanly, as after SIGTERM."""
        self.inbox.stop()
        self._run(self._daemon.run)
        self.reclaimer.stop()

    def close(self) -> None:
        self.node.gate = None
        self._stack.close()

    def connect(self) -> None:
        self.gate.on_connected(self._runtime)
        self.gate.on_containers_listed(self.node.list_containers())
        self.node.gate = self.gate

    def disconnect(self) -> None:
        self.node.gate = None
        self.gate.on_disconnected(NRIError("the connection was closed"))

    # --- the loop ---

    def step(self) -> bool:
        """Let the loop handle one entry of its inbox. Return False if it has none, or is busy."""
        if self.is_busy or self.inbox._queue.empty():
            return False
        self._run(self._daemon.run_once)
        return True

    def drain(self) -> None:
        for _ in range(200):
            if not self.step():
                return
        raise AssertionError("the loop does not come to rest")

    def call(self, method: str, **params):
        request = ControlRequest(method, params)
        self.inbox.submit(request)
        self.drain()
        return request.response.result(0)

    def release(self) -> list[str]:
        """Do both parts of `pinfold release --apply`, and return the warnings."""
        self.call("release", apply=True)
        with connect_to_runtime(self.config, self._kubelet) as runtime:
            return widen_stored_cpusets(self.config, self.manager.state, runtime, self._access)

    def _run(self, work: Callable[[], object]) -> None:
        self.is_busy = True
        try:
            work()
        finally:
            self.is_busy = False

    def _wait_for(self, is_done: Callable[[], bool], due: float) -> bool:
        """A free loop works while the gate waits. A busy one stays so until the deadline."""
        while not is_done():
            if not self.step():
                self._now = max(self._now, due)
                return False
        return True

    # --- the memory decreases ---

    def follow_memory(self, seconds: float = 0.0) -> None:
        """Let time pass, and let the thread of each attempt work until it waits. The loop is busy meanwhile."""
        if self._is_reclaiming:
            return
        self._reclaim_seconds += seconds
        was_busy, self.is_busy, self._is_reclaiming = self.is_busy, True, True
        try:
            for attempt in list(self.reclaimer.attempts.values()):
                pause_seconds = 0.0
                while attempt.worker.is_running and not attempt.worker.stopping.is_set() and pause_seconds == 0:
                    pause_seconds = attempt.step()
                    attempt.worker.is_running = pause_seconds is not None
        finally:
            self.is_busy, self._is_reclaiming = was_busy, False
        if self.is_killed:
            raise Killed

    # --- the writes ---

    @contextmanager
    def _writing(self, subject: str) -> Iterator[None]:
        if self.is_busy and not self.is_killed:
            self.before_write(subject)
        if self.is_killed:
            raise Killed
        yield
        self.after_write()

    def _write_file(self, path: str, text: str) -> None:
        try:
            with self._writing(path):
                self.node.kernel.write(path, text)
        except Killed:  # it would not leave the thread of the write
            raise OSError(errno.EINTR, "killed") from None

    def _replace_time(self) -> None:
        agent = self

        class PatientCalls(BoundedCalls):
            """No call times out, however long an interruption takes."""

            def start_call(self, *args, **options):
                call = super().start_call(*args, **options)
                wait([call.result])
                if agent.is_killed:
                    raise Killed
                return call

        class SteppedWorker(Worker):
            """`follow_memory` does the work of its thread."""

            is_running = False

            def start(self):
                self.is_running = True

        patch = self._stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(memory_reclaimer, "Worker", SteppedWorker)
        clock = SimpleNamespace(monotonic=lambda: self._now, perf_counter=time.perf_counter)
        for module in (loop, nri_connection, start_waits):
            patch.setattr(module, "time", clock)
        for module in (backends, start_waits):
            patch.setattr(module, "BoundedCalls", PatientCalls)

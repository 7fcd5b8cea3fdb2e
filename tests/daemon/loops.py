"""Runs a daemon's reconcile loop in a thread, with a state manager and sources provided by the test."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.inbox import Inbox
from pinfold.daemon.loop import Daemon
from pinfold.daemon.loop_io import LoopInputs, LoopOutputs
from pinfold.daemon.observe.observer import PodSources
from pinfold.daemon.pins.host_workloads import PinWatch
from pinfold.daemon.publish.publisher import Publisher
from pinfold.pods.sources.source import SourceView
from pinfold.status.node_view import NodeSnapshots
from pinfold.status.series import Counters
from pinfold.support.servers.health import HealthChecks


@contextmanager
def looping(
    state_manager: StateManager,
    enforcement: Enforcement,
    *sources,
    inbox=None,
    gate=None,
    meter=None,
    views=None,
    units=None,
    features=(),
    rules=None,
    **outputs,
) -> Iterator[Daemon]:
    """Run a daemon whose periodic resync never fires."""
    health_checks = HealthChecks()
    publisher = Publisher(state_manager, health_checks, views or NodeSnapshots(), lambda answers: None)
    daemon = Daemon(
        inbox or Inbox(),
        state_manager,
        enforcement,
        LoopInputs(
            sources=PodSources(sources, health_checks),
            rules=rules,
            gate=gate,
            meter=meter,
            units=units,
        ),
        LoopOutputs(publisher=publisher, health_checks=health_checks, counters=Counters(), **outputs),
        [PinWatch(state_manager, enforcement), *features],
    )
    daemon.run_first_iteration()
    thread = threading.Thread(target=daemon.run)
    thread.start()
    try:
        yield daemon
    finally:
        daemon.inbox.stop()
        thread.join(30)


class HungSource:
    """A pod source whose `view` blocks until the test releases it."""

    name = "hung"

    def __init__(self):
        self.free = threading.Event()
        self.free.set()
        self.views = 0
        self.looked = lambda: None

    def view(self):
        self.views += 1
        self.looked()
        self.free.wait(60)
        return SourceView(synced=True, heard=1.0)

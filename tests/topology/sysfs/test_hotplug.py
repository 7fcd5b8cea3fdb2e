"""Tests of hotplug events: bursts are coalesced, lost events are reported, and real kernel events arrive."""

import queue
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from pinfold.topology.sysfs.hotplug import HotplugError, HotplugWatcher, KernelEventSource, attach_system_filter
from tests.harness.faults import crash_once
from tests.harness.hotplug_events import FakeEvents
from tests.harness.threads import woken
from tests.harness.uevents import only_own_uevents


@contextmanager
def watch_hotplug(events: FakeEvents | KernelEventSource) -> Iterator[queue.SimpleQueue[str]]:
    told: queue.SimpleQueue[str] = queue.SimpleQueue()
    hotplug = HotplugWatcher(events, told.put)
    hotplug.start()
    try:
        yield told
    finally:
        hotplug.stop()


def test_burst_of_events_is_coalesced() -> None:
    events = FakeEvents()
    for number in range(30):
        events.queue.put(f"online memory{number}")
    events.queue.put("online cpu1")
    with watch_hotplug(events) as told:
        text = told.get(timeout=10)
        assert text.startswith("online memory0, online memory1, ")
        assert text.endswith("and 23 more")
        assert told.empty()
        events.queue.put("offline cpu1")
        assert told.get(timeout=10) == "offline cpu1"


def test_lost_events_trigger_a_callback() -> None:
    events = FakeEvents()
    events.queue.put(OSError(105, "No buffer space available"))
    with watch_hotplug(events) as told:
        assert told.get(timeout=10) == "events were lost"


@pytest.mark.real
@only_own_uevents()
def test_thread_sleeps_between_events_and_can_be_stopped() -> None:
    try:
        events = KernelEventSource()
    except HotplugError as error:
        pytest.skip(str(error))
    with watch_hotplug(events):
        assert woken("hotplug", 1.5) == 0
    assert "hotplug" not in {thread.name for thread in threading.enumerate()}


@pytest.mark.real
@only_own_uevents()
def test_receives_real_kernel_hotplug_events() -> None:
    """Writing to a CPU's uevent file triggers a harmless `change` event."""
    trigger = next(iter(sorted(Path("/sys/devices/system/cpu").glob("cpu[0-9]*/uevent"))), None)
    try:
        events = KernelEventSource()
        assert trigger is not None
        with watch_hotplug(events) as told:
            trigger.write_text("change")
            assert trigger.parent.name in told.get(timeout=10)
    except (OSError, HotplugError) as error:
        pytest.skip(f"cannot trigger kernel events: {error}")


@pytest.mark.real
@only_own_uevents()
def test_event_buffer_overflow_is_reported_once() -> None:
    trigger = next(iter(sorted(Path("/sys/devices/system/cpu").glob("cpu[0-9]*/uevent"))), None)
    try:
        events = KernelEventSource()
        assert trigger is not None
        events._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)  # the kernel rounds this up to a few KiB
        for _ in range(100):  # there is no reader yet
            trigger.write_text("change")
    except (OSError, HotplugError) as error:
        pytest.skip(f"cannot trigger kernel events: {error}")
    with watch_hotplug(events) as told:
        assert told.get(timeout=10).startswith("events were lost, ")
        assert woken("hotplug", 1.5) == 0
        trigger.write_text("change")
        assert told.get(timeout=10) == f"change {trigger.parent.name}"


def test_watcher_crash_is_reported_as_lost_events() -> None:
    events = FakeEvents()
    events.next = crash_once(events.next)
    with watch_hotplug(events) as told:
        assert told.get(timeout=30) == "events were lost"


@pytest.mark.parametrize("action", ["add", "move", "bind", "remove", "change", "online", "unbind", "offline"])
def test_kernel_drops_the_events_of_other_devices(action: str) -> None:
    wanted = [f"{action}@/devices/system/{name}\0ACTION=" for name in ("cpu/cpu1", "memory/memory32", "node/node1")]
    others = [f"{action}@{path}\0ACTION=" for path in ("/devices/virtual/net/veth0", "/module/x", "/kernel/slab/a")]
    sender, receiver = socket.socketpair(type=socket.SOCK_DGRAM)
    with sender, receiver:
        attach_system_filter(receiver)
        for text in (*others, *wanted):
            sender.send(text.encode())
        assert [receiver.recv(100).decode() for _ in wanted] == wanted

"""Tests of the NRI client against a fake runtime that is slow, stops responding, splits frames, and disconnects."""

import base64
import json
import queue
import socket
import struct
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import pytest

from pinfold.enforcement.formats.nri import (
    ContainerEvent,
    Event,
    MessageKind,
    MuxConnection,
    NRIContainer,
    NRIError,
    Runtime,
    WireMessage,
)
from pinfold.enforcement.runtime import nri as client
from pinfold.enforcement.runtime.nri import NRIClient, check_socket
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.proto import nri_v1alpha1_pb2 as messages
from tests.enforcement.runtime.nri_runtime import FakeRuntime

RECORDED = json.loads((Path(__file__).parents[1] / "formats/nri_messages.json").read_text(encoding="utf-8"))
START, STOP, CREATE = (base64.b64decode(RECORDED["calls"][name]["request"]) for name in ("start", "stop", "create 1.7"))


class Recorder:
    """A subscriber that records its calls and returns the responses that the test sets."""

    def __init__(self) -> None:
        self.told: queue.Queue[tuple[str, object]] = queue.Queue()
        self.settings: Settings | None = None
        self.defect: Exception | None = None

    def on_connected(self, runtime: Runtime) -> Collection[Event]:
        self.told.put(("connected", str(runtime)))
        return (Event.START_CONTAINER, Event.STOP_CONTAINER)

    def on_containers_listed(self, containers: Sequence[NRIContainer]) -> None:
        self.told.put(("listed", tuple(each.pod for each in containers)))

    def handle_event(self, event: ContainerEvent) -> Settings | None:
        if self.defect is not None:
            raise self.defect
        self.told.put((event.event.name, event.container and event.container.pod))
        return self.settings

    def on_disconnected(self, error: NRIError) -> None:
        self.told.put(("disconnected", str(error)))

    def next(self) -> tuple[str, object]:
        return self.told.get(timeout=20)

    def next_of(self, kind: str) -> object:
        while (told := self.next())[0] != kind:
            pass
        return told[1]


@pytest.fixture
def recorder(tmp_path: Path) -> Iterator[Recorder]:
    recorder = Recorder()
    plugin = NRIClient(tmp_path / "nri.sock", recorder)
    plugin.start()
    yield recorder
    plugin.stop()
    assert not plugin.is_running


@pytest.fixture
def runtime(tmp_path: Path) -> Iterator[FakeRuntime]:
    runtime = FakeRuntime(tmp_path / "nri.sock")
    yield runtime
    runtime.close()


@pytest.mark.parametrize("cut", [0, pytest.param(1, marks=pytest.mark.long), 7, 4096])
def test_client_registers_and_forwards_events(runtime: FakeRuntime, recorder: Recorder, cut: int) -> None:
    runtime.cut = cut
    listed = messages.SynchronizeRequest.FromString(base64.b64decode(RECORDED["calls"]["synchronize"]["request"]))
    pods = messages.SynchronizeRequest(pods=listed.pods, more=True)
    plugin = runtime.shake_hands(pods, messages.SynchronizeRequest(containers=listed.containers))
    assert (plugin.plugin_name, plugin.plugin_idx) == ("pinfold", "90")
    assert runtime.events == 1 << 5 | 1 << 9
    assert recorder.next_of("connected") == "containerd 2.1.9"
    assert recorder.next() == ("listed", ("demo/early",))
    assert runtime.call("StateChange", START).payload == b""
    assert recorder.next() == ("START_CONTAINER", "demo/web")
    assert runtime.call("StopContainer", STOP).payload == b""
    assert recorder.next() == ("STOP_CONTAINER", "demo/greedy")


def test_client_responds_to_calls_from_newer_nri_versions(runtime: FakeRuntime, recorder: Recorder) -> None:
    runtime.shake_hands()
    change = messages.StateChangeEvent.FromString(START)
    start = messages.StartContainerRequest(pod=change.pod, container=change.container)
    assert runtime.call("StartContainer", start).status.code == 0
    assert runtime.call("PostUpdatePodSandbox", b"").status.code == 12
    assert runtime.call("StateChange", messages.StateChangeEvent(event=99)).status.code == 0
    assert runtime.call("Shutdown", b"").status.code == 0


def test_create_container_response_includes_cgroup_settings(runtime: FakeRuntime, recorder: Recorder) -> None:
    recorder.settings = Settings(cpus=CPUSet.of([2, 3]), mems=1)
    runtime.shake_hands()
    created = messages.CreateContainerResponse.FromString(runtime.call("CreateContainer", CREATE).payload)
    assert created.adjust.linux.resources.cpu.cpus == "2-3"
    updated = messages.UpdateContainerResponse.FromString(runtime.call("UpdateContainer", CREATE).payload)
    assert [each.linux.resources.cpu.cpus for each in updated.update] == ["2-3"]
    assert runtime.call("StateChange", START).payload == b""


def test_reconnects_after_a_lost_connection(runtime: FakeRuntime, recorder: Recorder) -> None:
    runtime.shake_hands()
    runtime.hang_up()
    runtime.shake_hands()
    assert runtime.call("StateChange", START).status.code == 0
    runtime.close()
    runtime = FakeRuntime(runtime.path)
    runtime.shake_hands()
    told = [recorder.next()[0] for _ in range(6)]
    assert told[:5] == ["connected", "listed", "disconnected", "connected", "listed"]
    runtime.close()


def test_subscriber_bug_does_not_block_the_container_start(
    runtime: FakeRuntime, recorder: Recorder, caplog: pytest.LogCaptureFixture
) -> None:
    recorder.defect = ZeroDivisionError("a defect")
    runtime.shake_hands()
    assert runtime.call("StateChange", START).status.code == 0
    assert "a defect" in caplog.text
    assert "PATH" not in caplog.text


@pytest.mark.parametrize(
    "data",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        struct.pack(">II", 1, 0xFFFFFFFF),
        struct.pack(">IIIIBB", 1, 14, 4, 1, 1, 0) + b"\xff\xff\xff\xff",
        struct.pack(">IIIIBB", 2, 10, 0, 1, 1, 0),
    ],
)
def test_disconnects_when_peer_sends_non_nri_data(runtime: FakeRuntime, recorder: Recorder, data: bytes) -> None:
    runtime.accept()
    runtime.send_bytes(data)
    assert runtime.plugin_has_gone()
    kind, text = recorder.next()
    assert kind == "disconnected"
    assert "\n" not in str(text)


def test_rejected_registration_reports_the_runtime_message(runtime: FakeRuntime, recorder: Recorder) -> None:
    runtime.accept()
    runtime.send(WireMessage(MuxConnection.PLUGIN_CALLS, 1, MessageKind.ANSWER, b"\x0a\x07\x08\x02\x12\x03no!"))
    assert recorder.next() == ("disconnected", "the runtime rejected the request: no! (code 2)")


def test_unresponsive_runtime_times_out(runtime: FakeRuntime, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "_TIMEOUT_SECONDS", 0.2)
    recorder = Recorder()
    plugin = NRIClient(tmp_path / "nri.sock", recorder)
    plugin.start()
    runtime.accept()
    assert "timed out after 0.2 s" in str(recorder.next()[1])
    plugin.stop()


def test_incomplete_message_times_out(
    runtime: FakeRuntime, recorder: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime.shake_hands()
    monkeypatch.setattr(client, "_TIMEOUT_SECONDS", 0.2)
    runtime.send_bytes(bytes(2))
    assert runtime.plugin_has_gone()
    recorder.next_of("listed")
    assert "timed out after 0.2 s" in str(recorder.next_of("disconnected"))


@pytest.mark.long(light=True)
def test_reads_message_with_a_million_environment_variables(runtime: FakeRuntime, recorder: Recorder) -> None:
    runtime.shake_hands()
    change = messages.StateChangeEvent.FromString(START)
    change.DiscardUnknownFields()
    variable = b"\x42\x10SECRET=hunter2!!"  # field 8 of Container
    container = change.container.SerializeToString() + variable * 1_000_000
    change.ClearField("container")
    length = _varint(len(container))
    payload = change.SerializeToString() + b"\x1a" + length + container
    assert runtime.call("StateChange", payload).status.code == 0
    assert recorder.next_of("START_CONTAINER") == "demo/web"


def _varint(number: int) -> bytes:
    found = bytearray()
    while number > 127:
        found.append(number & 127 | 128)
        number >>= 7
    return bytes([*found, number])


def test_missing_socket_hint_explains_how_to_enable_nri(tmp_path: Path) -> None:
    missing = check_socket(tmp_path / "nri.sock")
    assert missing is not None
    assert "enable_nri" in missing.hint
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "left.sock"))
    left = check_socket(tmp_path / "left.sock")
    assert "connection refused" in str(left)
    (tmp_path / "file").touch()
    assert "connection refused" in str(check_socket(tmp_path / "file"))


def test_socket_check_passes_when_runtime_is_listening(runtime: FakeRuntime) -> None:
    assert check_socket(runtime.path) is None

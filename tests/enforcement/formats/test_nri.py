"""Tests for the NRI wire protocol, with messages recorded from real runtimes and with invalid data."""

import base64
import json
import random
import struct
from pathlib import Path

import pytest

from pinfold.enforcement.formats import nri
from pinfold.enforcement.formats.nri import (
    Call,
    Event,
    MessageKind,
    MessageReader,
    MuxConnection,
    NRIContainer,
    NRIError,
    WireMessage,
)
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.proto import nri_v1alpha1_pb2, ttrpc_pb2
from tests.harness.shared import SHARED

RECORDED = json.loads(Path(__file__).with_name("nri_messages.json").read_text(encoding="utf-8"))


def recorded_call(name: str) -> Call:
    recorded = RECORDED["calls"][name]
    return Call(1, recorded["method"], base64.b64decode(recorded["request"]))


def recorded_bytes(sender: str) -> bytes:
    return b"".join(bytes.fromhex(each["hex"]) for each in RECORDED["frames"] if each["from"] == sender)


def test_reassembles_frames_regardless_of_chunk_size() -> None:
    whole = recorded_bytes("runtime")
    expected = list(MessageReader().feed(whole))
    called = [nri.read_call(each).method for each in expected if each.kind is MessageKind.REQUEST]
    assert called == ["Configure", "Synchronize", "StateChange", "CreateContainer"]
    rng = random.Random(18)
    for size in (1, 7, 8, 9, 18, 4096, *(rng.randrange(1, len(whole)) for _ in range(20))):
        reader = MessageReader()
        pieces = [whole[start : start + size] for start in range(0, len(whole), size)]
        assert [message for piece in pieces for message in reader.feed(piece)] == expected
        assert not reader.amid_message


def test_registration_and_responses_match_recorded_plugin_bytes() -> None:
    frames = {(each["method"], each["what"]): bytes.fromhex(each["hex"]) for each in RECORDED["frames"]}
    assert nri.register_call("pins", "50") == frames["RegisterPlugin", "request"]
    (configure,) = MessageReader().feed(frames["Configure", "request"])
    every = nri_v1alpha1_pb2.ConfigureResponse(events=2047)
    assert nri.answer(nri.read_call(configure), every) == frames["Configure", "answer"]


def test_long_response_is_split_at_4096_bytes() -> None:
    sent = nri.encode_message(WireMessage(MuxConnection.RUNTIME_CALLS, 3, MessageKind.ANSWER, bytes(10_000)))
    assert struct.unpack_from(">II", sent) == (1, 4096)
    assert struct.unpack_from(">II", sent, 8 + 4096) == (1, 10_010 - 4096)
    assert [len(each.data) for each in MessageReader().feed(sent)] == [10_000]


@pytest.mark.parametrize(
    ("name", "runtime", "seconds"),
    [("configure", "containerd 2.1.9+unknown", 2.0), ("configure 1.7", "containerd", 2.0)],
)
def test_decodes_runtime_identity_and_request_timeout(name: str, runtime: str, seconds: float) -> None:
    found = nri.read_configure(recorded_call(name).payload)
    assert str(found).startswith(runtime)
    assert found.request_seconds == seconds


def test_state_change_call_and_per_event_call_decode_identically() -> None:
    start = nri.read_event(recorded_call("start"))
    web = NRIContainer(
        "b8f5f09f6b7809356ecbb79562a4283c17c89605d25868070f399cc0ff71dd15",
        "main",
        "859e2256-3852-4daf-a604-801f82bafe0c",
        "demo/web",
        QOSClass.BURSTABLE,
        500,
        is_created=True,
        quota_us=50_000,
    )
    assert start == nri.ContainerEvent(Event.START_CONTAINER, web.pod_uid, QOSClass.BURSTABLE, web)
    change = nri_v1alpha1_pb2.StateChangeEvent.FromString(recorded_call("start").payload)
    own_call = nri_v1alpha1_pb2.StartContainerRequest(pod=change.pod, container=change.container)
    assert nri.read_event(Call(1, "StartContainer", own_call.SerializeToString())) == start
    stop = nri.read_event(recorded_call("stop"))
    assert stop is not None
    assert stop.event is Event.STOP_CONTAINER
    assert nri.read_event(recorded_call("post start")).event is Event.POST_START_CONTAINER
    updated = nri.read_event(Call(1, "PostUpdateContainer", own_call.SerializeToString()))
    assert (updated.event, updated.container) == (Event.POST_UPDATE_CONTAINER, web)
    change.event = 5  # POST_CREATE_CONTAINER, which pinfold does not subscribe to
    assert nri.read_event(Call(1, "StateChange", change.SerializeToString())) is None
    run = nri.read_event(recorded_call("run pod"))
    assert run == nri.ContainerEvent(
        Event.RUN_POD_SANDBOX, "80fe1be88d73c88db0c473ccb00250f2", QOSClass.GUARANTEED, None
    )


@pytest.mark.parametrize(
    ("name", "qos", "cpu_millis"),
    [
        ("create guaranteed", QOSClass.GUARANTEED, 1000),
        ("create guaranteed, less than a CPU", QOSClass.GUARANTEED, 137),
        ("create best effort", QOSClass.BEST_EFFORT, 0),
        ("create 1.7", QOSClass.BURSTABLE, 500),
        ("update 1.7", QOSClass.BURSTABLE, 500),
    ],
)
def test_decodes_qos_class_and_cpu_request(name: str, qos: QOSClass, cpu_millis: int) -> None:
    found = nri.read_event(recorded_call(name))
    assert found is not None
    assert found.container is not None
    assert (found.container.qos, found.container.cpu_millis) == (qos, cpu_millis)


def test_derives_qos_class_from_systemd_slice() -> None:
    request = nri_v1alpha1_pb2.StartContainerRequest.FromString(recorded_call("create guaranteed").payload)
    for parent, qos in (
        ("kubepods-podabc.slice", QOSClass.GUARANTEED),
        ("kubepods-burstable-podabc.slice", QOSClass.BURSTABLE),
        ("/kubepods.slice/kubepods-besteffort.slice/kubepods-besteffort-podabc.slice", QOSClass.BEST_EFFORT),
        ("system-x..slice", None),
        ("", None),
    ):
        request.pod.linux.cgroup_parent = parent
        found = nri.read_event(Call(1, "StartContainer", request.SerializeToString()))
        assert found is not None
        assert found.container is not None
        assert found.container.qos is qos, parent


def test_merges_container_list_from_chunks() -> None:
    recorded = recorded_call("synchronize").payload
    whole = nri.ContainerList()
    assert whole.add(recorded) is False
    (early,) = whole.containers()
    assert (early.pod, early.name) == ("demo/early", "main")
    both = nri_v1alpha1_pb2.SynchronizeRequest.FromString(recorded)
    cut = nri.ContainerList()
    assert cut.add(nri_v1alpha1_pb2.SynchronizeRequest(pods=both.pods, more=True).SerializeToString()) is True
    assert cut.add(nri_v1alpha1_pb2.SynchronizeRequest(containers=both.containers).SerializeToString()) is False
    assert cut.containers() == (early,)


def test_ignores_containers_not_managed_by_kubelet() -> None:
    request = nri_v1alpha1_pb2.StartContainerRequest.FromString(recorded_call("create guaranteed").payload)
    request.pod.uid = "../../etc"
    found = nri.read_event(Call(1, "StartContainer", request.SerializeToString()))
    assert found == nri.ContainerEvent(Event.START_CONTAINER, "../../etc", QOSClass.GUARANTEED, None)


def test_adjustments_match_recorded_bytes() -> None:
    taken = nri_v1alpha1_pb2.CreateContainerResponse.FromString(
        base64.b64decode(RECORDED["calls"]["create 1.7"]["answer"])
    )
    taken.DiscardUnknownFields()  # an environment variable that the recorded plugin added
    assert nri.created(Settings(cpus=CPUSet.of([1]))) == taken
    kept = nri.updated("abc", Settings(cpus=CPUSet.of([2, 3]), mems=1, quota_us=-1))
    (update,) = kept.update
    cpu = update.linux.resources.cpu
    assert (update.container_id, cpu.cpus, cpu.mems, cpu.quota.value, cpu.period.value) == (
        "abc",
        "2-3",
        "0",
        -1,
        100_000,
    )
    assert nri.created(Settings()).SerializeToString() == b""
    assert nri.updated("abc", Settings()).SerializeToString() == b""


def test_subscription_is_encoded_as_nonempty_event_bitmask() -> None:
    assert nri.subscription([Event.START_CONTAINER, Event.STOP_CONTAINER]).events == 1 << 5 | 1 << 9
    with pytest.raises(ValueError, match="all events"):
        nri.subscription([])


def test_rejection_error_includes_runtime_message() -> None:
    refused = ttrpc_pb2.Response(status=ttrpc_pb2.Status(code=2, message="invalid plugin index"))
    message = WireMessage(MuxConnection.PLUGIN_CALLS, 1, MessageKind.ANSWER, refused.SerializeToString())
    with pytest.raises(NRIError, match="invalid plugin index"):
        nri.check_answer(message)


def test_unknown_method_returns_unimplemented() -> None:
    (message,) = MessageReader().feed(nri.unknown_method(Call(7, "UpdatePodSandbox", b"")))
    assert message.stream == 7
    assert ttrpc_pb2.Response.FromString(message.data).status.code == 12


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "connection ID 1213486160"),
        (struct.pack(">II", 3, 10), "connection ID 3"),
        (struct.pack(">II", 1, 0xFFFFFFFF), "a frame of 4294967295 bytes"),
        (struct.pack(">IIIIBB", 1, 10, 0xFFFFFFFF, 1, 1, 0), "a message of 4294967295 bytes"),
        (struct.pack(">IIIIBB", 1, 10, 0, 1, 9, 0), "message type 9"),
    ],
)
def test_rejects_stream_with_invalid_header(data: bytes, message: str) -> None:
    with pytest.raises(NRIError, match=message):
        list(MessageReader().feed(data))


def test_errors_never_include_received_data() -> None:
    with pytest.raises(NRIError) as caught:
        nri.read_event(Call(1, "StartContainer", b"PASSWORD=hunter2"))
    assert "hunter2" not in f"{caught.value} {caught.value.hint}"


def test_discards_environment_and_arguments() -> None:
    request = nri_v1alpha1_pb2.StartContainerRequest.FromString(recorded_call("start").payload)
    assert b"PATH=/bin" in request.SerializeToString()  # as unknown fields, until they are thrown away
    found = nri.read_event(recorded_call("start"))
    assert "PATH" not in repr(found)


@pytest.mark.shared
def test_decodes_every_recorded_call() -> None:
    folder = SHARED / "samples" / "nri"
    if not folder.is_dir():
        pytest.skip(f"no {folder}")
    read = 0
    for path in sorted(folder.rglob("*.json")):
        recorded = json.loads(path.read_text(encoding="utf-8"))
        container = recorded.get("request", {}).get("container")
        if recorded.get("called_by") != "runtime" or container is None:
            continue
        found = nri.read_event(Call(1, recorded["method"], base64.b64decode(recorded["request_payload_base64"])))
        if found is not None:
            read += 1
            assert found.container is not None, path
            pod = recorded["request"]["pod"]
            shown = (found.container.id, found.container.name, found.container.pod_uid, found.container.pod)
            assert shown == (container["id"], container["name"], pod["uid"], f"{pod['namespace']}/{pod['name']}"), path
    assert read >= 15


def test_rejects_container_list_with_too_many_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nri, "MAX_LISTED", 3)
    listed, chunk = nri.ContainerList(), nri_v1alpha1_pb2.SynchronizeRequest(pods=[{}], containers=[{}], more=True)
    assert listed.add(chunk.SerializeToString())
    with pytest.raises(NRIError, match="limit of 3 pods and containers"):
        listed.add(chunk.SerializeToString())

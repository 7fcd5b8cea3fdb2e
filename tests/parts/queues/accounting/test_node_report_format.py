import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.occupancy import GPUMemory
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch
from pinfold.parts.queues.accounting.node_report import (
    NodeReport,
    ReportedPod,
    ReportError,
    decode_report,
    encode_report,
)
from pinfold.parts.queues.rules.charge import NANO, QueueAmounts

amounts = st.builds(
    QueueAmounts,
    st.integers(0, 10**15),
    st.integers(0, 2**40).map(lambda each: each * NANO),
    st.integers(0, 800).map(lambda each: each * NANO // 100),
)
names = st.from_regex(r"[a-z]{1,8}", fullmatch=True)
gpu_memory = st.none() | st.builds(GPUMemory, st.integers(1, 16), st.integers(1, 2**40))
pods = st.builds(
    ReportedPod,
    names,
    names,
    names,
    names,
    st.none() | st.booleans(),
    amounts,
    amounts,
    gpu_memory,
    actual=st.none(),
    needs_mark=st.just(False),
)
stamps = st.tuples(st.builds(Epoch, st.integers(0, 2**40), st.just("ab" * 8)), st.integers(0, 2**60))
reports = st.builds(
    NodeReport,
    names,
    stamps,
    st.none() | stamps,
    st.dictionaries(names, pods, max_size=4),
    st.lists(names, max_size=3).map(tuple),
    st.just({"cpu": Quantity.parse("64")}),
    names,
)


@given(reports)
def test_report_round_trip(report: NodeReport) -> None:
    assert decode_report(encode_report(report)) == report


def document(**changes: Any) -> bytes:
    pod = {
        "namespace": "prod",
        "name": "web",
        "podGroup": "pg",
        "effective": {"cpu": "1500m"},
        "requested": {"cpu": "1"},
    }
    epoch = "000000000001-" + "0" * 16
    return json.dumps(
        {"schema": 1, "node": "n1", "epoch": epoch, "generation": 3, "pods": {"u1": pod}, **changes}
    ).encode()


def test_gpus_field_overrides_gpu_resource_amount() -> None:
    pod = {
        "namespace": "a",
        "name": "b",
        "effective": {"nvidia.com/gpu": "2"},
        "requested": {"nvidia.com/gpu": "2"},
        "gpus": 0.5,
    }
    found = decode_report(document(pods={"u1": pod})).pods["u1"]
    assert (found.allocated.gpu, found.requested.gpu) == (NANO // 2, 2 * NANO)
    assert decode_report(document()).pods["u1"].allocated.cpu == 1_500_000_000


def test_terminal_pod_is_not_charged() -> None:
    pod = {"namespace": "a", "name": "b", "effective": {"cpu": "2"}, "phase": "terminal"}
    found = decode_report(document(pods={"u1": pod}))
    assert (dict(found.pods), found.gone) == ({}, ("u1",))


@pytest.mark.parametrize(
    ("body", "why"),
    [
        (b"{", "invalid JSON"),
        (b"[" * 50_000, "invalid JSON"),
        (b"[]", "must be an object"),
        (document(schema=3), "schema: 3 is not supported"),
        (document(node="../../etc"), "node: .* is not a valid node name"),
        (document(node=""), "node: "),
        (document(epoch="1"), "epoch: invalid epoch"),
        (document(generation=-1), "generation: must be"),
        (document(generation=True), "generation: must be"),
        (document(base={"epoch": "x"}), "base.generation"),
        (document(pods={"": {}}), "is not a valid pod UID"),
        (document(pods={"u1": {"name": "x"}}), "must have a namespace and a name"),
        (document(pods={"u1": {"namespace": "a", "name": "b", "gpus": -1}}), "number of devices"),
        (document(pods={"u1": {"namespace": "a", "name": "b", "effective": {"cpu": "lots"}}}), "effective"),
        (
            document(pods={"u1": {"namespace": "a", "name": "b", "effective": {"cpu": "-4"}}}),
            "cpu: must not be negative",
        ),
        (
            document(pods={"u1": {"namespace": "a", "name": "b", "requested": {"memory": "-1n"}}}),
            "must not be negative",
        ),
        (document(pods={"u1": {"namespace": "a", "name": "b", "gpuMemory": {"devices": 1}}}), "number of devices"),
        (
            document(pods={"u1": {"namespace": "a", "name": "b", "gpuMemory": {"devices": 0, "mebibytes": 1}}}),
            "devices",
        ),
        (document(pods={f"u{number}": {} for number in range(5001)}), "5001 entries"),
        (document(gone=[7]), "gone"),
    ],
)
def test_invalid_report_error_names_the_field(body: bytes, why: str) -> None:
    with pytest.raises(ReportError, match=why):
        decode_report(body)

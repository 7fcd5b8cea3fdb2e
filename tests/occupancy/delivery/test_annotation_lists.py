"""An annotation writer reads the node's pods one at a time, and rejects a response that is not a list of pods."""

import json
import time
import tracemalloc
from contextlib import contextmanager

import pytest

from benchmarks.large_node.pods import burstable_pod, encode_pod
from pinfold.occupancy.delivery.newest_report import ReportMailbox
from pinfold.occupancy.delivery.options import WriterOptions
from pinfold.occupancy.delivery.pod_annotations import PLACEMENT, PodAnnotationWriter
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from tests.support.kube.servers import pod_list, served


@contextmanager
def writer_that_lists(body):
    with served(lambda asked, to: to.raw(body)) as server:
        client = HTTPClient(ConnectionSettings(server.url))
        yield PodAnnotationWriter(PLACEMENT, client, WriterOptions(), ReportMailbox(), time.monotonic, pytest.fail)


def test_reading_a_list_takes_less_memory_than_its_text():
    pods = [encode_pod(burstable_pod(str(number)), (), 1) for number in range(40)]
    for pod in pods:
        pod["spec"]["containers"][0]["args"] = ["x" * 100_000]
    body = json.dumps(pod_list(*pods), separators=(",", ":")).encode()
    with writer_that_lists(body) as writer:
        tracemalloc.start()
        try:
            writer.resync_with_server("node-a")
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < len(body) / 2


@pytest.mark.parametrize(
    "text",
    [
        "<html>",
        '{"kind":"Status"}',
        '{"kind":"PodList","items":[7]}',
        '{"kind":"PodList","items":[{"metadata":7}]}',
        '{"kind":"PodList","items":[{"metadata":{"name":"a"}}]}',
        '{"kind":"PodList","items":[{"metadata":{"name":"a","namespace":"b","uid":"c"}}',
    ],
)
def test_invalid_list_is_an_access_error(text):
    with (
        writer_that_lists(text.encode()) as writer,
        pytest.raises(AccessError, match=r"pods with spec\.nodeName=node-a"),
    ):
        writer.resync_with_server("node-a")

"""Which changes of a pod source wake the reconcile loop at once, and which may wait for a batch."""

import copy

import pytest

from pinfold.model.pod import CPU_PREFERENCES, HIDE_HYPERTHREADS, PLACEMENT_ANNOTATIONS
from pinfold.model.queue import POD_GROUP_ANNOTATION, QUEUE_LABEL
from pinfold.occupancy.delivery.pod_annotations import NOT_PINNED, PLACEMENT, SHORTAGE, STATUS
from pinfold.parts.scheduler.cluster import WAKE_ANNOTATION
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.policies.pods import kai
from pinfold.policies.pods.replicas import Workload, identify_workload
from pinfold.reconcile import start_waits
from pinfold.reconcile.beside_kubelet import is_static_pod
from tests.support.kube.servers import pod


def shared(name="web", **metadata):
    made = pod(name, status={"qosClass": "Burstable"}, metadata=metadata)
    made["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "100m"}}
    return made


def changed(before, *, spec=(), status=(), **resources):
    after = copy.deepcopy(before)
    after["spec"].update(spec)
    after["status"].update(status)
    after["spec"]["containers"][0]["resources"].update(resources)
    return after


WEB, DB = shared(), pod("db", cpu="2", status={"qosClass": "Guaranteed"})
RUNNING = {"containerStatuses": [{"name": "main", "state": {"running": {}}, "allocatedResources": {"cpu": "100m"}}]}
STARTED = changed(WEB, status=RUNNING)
PLATFORM = {"target.workload.openshift.io/management": "{}"}


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param([DB], [DB, WEB], "batch", id="a shared pod arrives"),
        pytest.param([WEB, DB], [STARTED, DB], "batch", id="it starts"),
        pytest.param([WEB, DB, shared("last")], [DB], "batch", id="two leave around a pinned pod"),
        pytest.param([WEB], [WEB, DB, shared("last")], "now", id="a pinned pod arrives among them"),
        pytest.param([WEB, DB], [WEB], "now", id="it leaves"),
        pytest.param([STARTED], [changed(STARTED, requests={"cpu": "1"})], "now", id="a resize is requested"),
        pytest.param([WEB], [changed(WEB, requests={"cpu": "1"})], "now", id="a resize without a status"),
        pytest.param([], [changed(WEB, limits={"example.com/gpu": "1"})], "now", id="a device"),
        pytest.param([], [changed(WEB, spec={"resourceClaims": [{"name": "gpu"}]})], "now", id="a claim"),
        pytest.param([], [shared(annotations=PLATFORM)], "now", id="a platform pod"),
        pytest.param([], [changed(WEB, status={"qosClass": ""})], "now", id="an unknown QoS class"),
    ],
)
def test_only_changes_of_plain_shared_pods_may_wait(before, after, expected):
    woken, pods = [], PodCache("apiserver")
    source = PodSourceRunner("apiserver", lambda: 3600.0, lambda: None)
    source.start(lambda: woken.append("now"), lambda: woken.append("batch"))
    for listed in (before, after):
        pods.replace(listed)
        source.publish(pods.build_source_view(1.0))
    source.stop()
    assert woken == ["now", expected]  # the first list never waits


@pytest.mark.parametrize(
    ("field", "key", "wakes"),
    [
        *(
            ("annotations", key, True)
            for key in (*PLACEMENT_ANNOTATIONS, CPU_PREFERENCES, start_waits.ANNOTATION, *PLATFORM)
        ),
        ("annotations", f"{HIDE_HYPERTHREADS}/container.main", True),
        *(("labels", key, True) for key in (QUEUE_LABEL, kai.PREEMPTIBILITY_LABEL, kai.PRIORITY_CLASS_LABEL)),
        *(("annotations", key, True) for key in (POD_GROUP_ANNOTATION, kai.FRACTION)),
        ("labels", "app.kubernetes.io/name", False),
        *(("annotations", key, False) for each in (STATUS, NOT_PINNED, SHORTAGE, PLACEMENT) for key in each.keys),
        ("annotations", WAKE_ANNOTATION, False),
        ("annotations", "example.com/note", False),
    ],
)
def test_an_edit_of_the_metadata_wakes_the_loop_if_a_decision_or_a_report_reads_it(field, key, wakes):
    pods = PodCache("apiserver")
    source = PodSourceRunner("apiserver", lambda: 3600.0, lambda: None)
    is_urgent = []
    for values in ({}, {key: "a"}, {key: "b"}, {}):
        pods.replace([{**DB, "metadata": {**DB["metadata"], field: values}}])
        is_urgent.append(source.publish(pods.build_source_view(1.0)))
    assert is_urgent[1:] == [wakes] * 3


@pytest.mark.parametrize(
    ("source", "annotations", "is_static"),
    [
        ("kubelet", {"kubernetes.io/config.source": "file"}, True),
        ("kubelet", {"kubernetes.io/config.source": "api", "kubernetes.io/config.hash": "f" * 32}, False),
        ("apiserver", {"kubernetes.io/config.source": "file", "kubernetes.io/config.hash": "f" * 32}, False),
        ("apiserver", {"kubernetes.io/config.source": "file", "kubernetes.io/config.mirror": "f" * 32}, True),
    ],
)
def test_only_what_an_owner_cannot_write_makes_a_pod_static(source, annotations, is_static):
    pods = PodCache(source)
    pods.replace([{**DB, "metadata": {**DB["metadata"], "annotations": annotations}}])
    assert [is_static_pod(each.pod) for each in pods.build_source_view(1.0).wanted] == [is_static]


def test_listed_pod_keeps_the_label_by_which_its_deployment_is_found():
    owners = [{"kind": "ReplicaSet", "name": "db-7c9f", "controller": True}]
    metadata = {**DB["metadata"], "labels": {"pod-template-hash": "7c9f"}, "ownerReferences": owners}
    pods = PodCache("apiserver")
    pods.replace([{**DB, "metadata": metadata}])
    (listed,) = pods.build_source_view(1.0).wanted
    assert identify_workload(listed.controller, listed.controller_name, listed.pod.labels) == Workload(
        "Deployment", "db"
    )

"""How many patches a pod's start takes. The kubelet needs up to a second for each, during which it begins no resize."""

from dataclasses import replace

import pytest

from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.model.state import PodPhase
from pinfold.occupancy.formats.report import MEMORY_GROUPS, OBSERVED
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.harness.waiting import wait_until
from tests.occupancy.cluster.agents import Worker, small
from tests.occupancy.delivery.report_cluster import Cluster, writing

START_SECONDS = 10_000.0  # so long that the real time of a test does not count
OPTIONS = {"topology": False, "status": True, "start_seconds": START_SECONDS}


def report(cpus, phase):
    last = Worker(small(memory_policy="None"), named("db", guaranteed(cpus)), name="worker-1").reports[-1]
    return replace(last, pods={"db": replace(last.pods["db"], phase=phase)})


def test_pinned_pod_gets_its_placement_and_status_at_once_in_one_patch():
    cluster = Cluster("db")
    with writing(cluster, **OPTIONS) as running:
        running.write(report("1", PodPhase.ADMITTED))
    assert (set(cluster.pods["db"]["annotations"]), cluster.writes()) == (
        {OBSERVED, MEMORY_GROUPS, STATUS_ANNOTATION},
        1,
    )


def test_shared_pod_gets_one_patch_after_its_start():
    cluster = Cluster("db")
    with writing(cluster, **OPTIONS) as running:
        for phase in (PodPhase.ADMITTED, PodPhase.RUNNING, PodPhase.RUNNING):
            running.write(report("500m", phase))
            assert cluster.writes() == 0
            running.past += 0.6 * START_SECONDS
        running.write(report("500m", PodPhase.RUNNING))
    assert (set(cluster.pods["db"]["annotations"]), cluster.writes()) == ({MEMORY_GROUPS, STATUS_ANNOTATION}, 1)


@pytest.mark.parametrize("placement", [True, False])
def test_resize_to_exclusive_cpus_ends_the_wait(placement):
    cluster = Cluster("db")
    with writing(cluster, placement=placement, **OPTIONS) as running:
        running.write(report("500m", PodPhase.ADMITTED))
        running.write(report("1", PodPhase.RUNNING))
    assert ('"Pinned"' in cluster.pods["db"]["annotations"][STATUS_ANNOTATION], cluster.writes()) == (True, 1)


@pytest.mark.parametrize(("denied", "allowed"), [(STATUS_ANNOTATION, OBSERVED), (OBSERVED, STATUS_ANNOTATION)])
def test_denial_of_one_annotation_does_not_hold_up_the_other(denied, allowed):
    class StrictCluster(Cluster):
        def _patch_pod(self, name, body):
            if denied in body["metadata"]["annotations"]:
                return 400, {"message": 'admission webhook "keys" denied the request'}
            return super()._patch_pod(name, body)

    cluster = StrictCluster("db")
    with writing(cluster, **OPTIONS) as running:
        running.write(report("1", PodPhase.RUNNING))
        wait_until(lambda: allowed in cluster.pods["db"]["annotations"] and running.errors)
    assert [denied in error.hint for error in running.errors] == [True]

"""A real program of an ordinary user follows its container's CPUs, with the capabilities of the chart."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from pinfold.checkpoints.store import StateStore
from pinfold.model.cpuset import CPUSet
from tests.e2e.kubectl_plugin import run_with_plugin
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, RESERVED_CPU, assert_pinned, pod, program, reboot, resize
from tests.harness.waiting import wait_for_value, wait_until
from tests.node_vm.program import read_affinities

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

HALF_A_CPU = {"limits": {"cpu": "500m", "memory": "64Mi"}}


def start_program(cluster, name, resources, *threads):
    cluster.start(pod(name, containers=[program(resources, *threads)]))
    wait_until(lambda: "ready" in cluster.kubectl("logs", name), "the program's threads", **POLLING)


def list_affinities(cluster, name):
    return [CPUSet.parse(text) for text in read_affinities(cluster.path(f"/proc/{cluster.pid(name)}"))]


def test_threads_follow_resizes_and_the_owner_learns_of_a_lost_cpu(cluster):
    start_program(cluster, "app", ONE_CPU, "1")
    assert list_affinities(cluster, "app") == [assert_pinned(cluster.first_cpus("app"))] * 2
    resize(cluster, "1200m")
    wait_for_value(lambda: list_affinities(cluster, "app"), [cluster.cpus] * 2, **POLLING)
    assert cluster.events("app").keys().isdisjoint({"BoundThreadsMoved"})
    cluster.kubectl("delete", "pod", "app", "--grace-period=1")

    start_program(cluster, "bound", HALF_A_CPU, "lowest")
    assert list_affinities(cluster, "bound") == [cluster.cpus, CPUSet.of([RESERVED_CPU])]
    resize(cluster, "1", "bound")
    run_with_plugin(cluster, "kubectl pinfold wait bound --timeout=60s")
    message = wait_until(lambda: cluster.events("bound").get("BoundThreadsMoved"), "the Event", **POLLING)
    assert f"has lost CPU {RESERVED_CPU}, to which its program had bound 1 thread;" in message
    assert "resizePolicy: RestartContainer" in message
    main, bound = list_affinities(cluster, "bound")
    resize(cluster, "1200m", "bound")  # the thread's old request would return now
    wait_for_value(lambda: list_affinities(cluster, "bound"), [cluster.cpus] * 2, **POLLING)
    assert (assert_pinned(main), cluster.restarts("bound")) == (bound, 0)


def date_state_to_an_earlier_boot(cluster):
    """A pod has its own /proc, in which the agent reads the boot ID of the real machine instead of the test node's."""
    with StateStore(cluster.path("/var/lib/pinfold")) as store:
        store.save(replace(store.load(datetime.now(UTC)).state, boot_id="earlier"))


@pytest.mark.exhaustive("reboots")
@pytest.mark.parametrize(("threads", "restarts"), [("lowest", 2), ("1", 1)])
def test_late_start_after_a_reboot_is_restarted_if_it_is_bound_to_another_cpu(cluster, threads, restarts):
    """The reboot itself counts as the first restart."""
    start_program(cluster, "app", ONE_CPU, threads)
    cpus = assert_pinned(cluster.first_cpus("app"))
    with cluster.agent_down():
        assert reboot(cluster, "app", has_agent=False) == cluster.cpus
        date_state_to_an_earlier_boot(cluster)
        wait_until(lambda: "ready" in cluster.kubectl("logs", "app"), "the program's threads", **POLLING)
    wait_until(lambda: "StartedUnpinned" in cluster.events("app"), "the Event", **POLLING)
    wait_for_value(lambda: cluster.restarts("app"), restarts, **POLLING)
    cluster.wait("condition=Ready", "pod/app")
    wait_for_value(lambda: list_affinities(cluster, "app"), [cpus] * 2, **POLLING)
    assert ("RestartingUnpinned" in cluster.events("app")) == (restarts == 2)
    assert cluster.first_cpus("app") == (cpus if restarts == 2 else cluster.cpus)

"""A real program of an ordinary user follows its container's CPUs, with the capabilities of the chart."""

import pytest

from pinfold.model.cpuset import CPUSet
from tests.e2e.kubectl_plugin import run_with_plugin
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, RESERVED_CPU, assert_pinned, pod, program, resize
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

"""The chart's scheduler configuration and permissions, with the real kube-scheduler and API server, and simulated nodes."""

from dataclasses import replace

import pytest

from benchmarks.scheduling.bench_placement import SCENARIOS, compare
from benchmarks.scheduling.placement.control_plane import APPLY, MERGE, PINFOLD, PODS, STOCK, running_control_plane
from benchmarks.scheduling.placement.nodes import NodeSettings, pod_manifest, simulated_nodes
from benchmarks.scheduling.placement.side_effects import count_resizes, start_pod
from pinfold.daemon.observe.claim_readers import SLICES
from tests.e2e import claims
from tests.harness.waiting import wait_for_value, wait_until

pytestmark = pytest.mark.real
CLAIMS = "/api/v1/namespaces/default/persistentvolumeclaims"
DEVICE_CLASSES = f"/apis/{claims.VERSION}/deviceclasses"


@pytest.fixture(scope="module")
def plane():
    with running_control_plane() as plane:
        urgent = {"metadata": {"name": "urgent"}, "value": 100}
        plane.call("POST", "/apis/scheduling.k8s.io/v1/priorityclasses", urgent)
        yield plane


@pytest.fixture
def nodes(plane):
    """One node with 14 + 16 assignable CPUs."""
    with simulated_nodes(plane, 1, NodeSettings()) as nodes:
        yield nodes
        assert not nodes.rejected


def is_bound(nodes, name):
    return "nodeName" in nodes.pods.get(name, {}).get("spec", {})


def start(plane, nodes, name, cpus, scheduler=PINFOLD, **spec):
    return start_pod(plane, nodes, pod_manifest(name, scheduler, cpus, **spec))


def leave_pending(plane, name, cpus, **spec):
    """Create a pod, and return the message of its FailedScheduling Event."""
    uid = plane.call("POST", PODS, pod_manifest(name, PINFOLD, cpus, **spec))["metadata"]["uid"]
    selector = f"involvedObject.uid={uid},reason=FailedScheduling"
    events = wait_until(lambda: plane.call("GET", "/api/v1/events", fieldSelector=selector)["items"], interval=0.2)
    return events[0]["message"]


def test_pod_waits_with_a_reason_until_a_pod_of_another_scheduler_ends(plane, nodes):
    for name in "ab":
        start(plane, nodes, name, 10, STOCK)
    nodes.wait_until_quiet(PINFOLD)
    message = leave_pending(plane, "large", 8)
    assert message.startswith(
        "0/1 nodes are available: 1 pinfold: no NUMA node has enough room (see `kubectl pinfold fit`)."
    )
    assert "victim" not in message
    plane.call("DELETE", f"{PODS}/a")
    wait_until(lambda: is_bound(nodes, "large"))


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_pod_is_bound_when_the_agent_resumes(plane, nodes, restarts):
    """No event of the cluster makes the scheduler retry, and its own retry comes after five minutes."""
    nodes.agents["node-00"].is_paused = True
    nodes.publish("node-00")
    nodes.wait_until_quiet(PINFOLD)
    assert "1 pinfold: the agent is Paused" in leave_pending(plane, "a", 2)
    nodes.wait_until_quiet(PINFOLD)
    if restarts:
        plane.processes["extender"].kill()
        plane.processes["extender"].wait()
    nodes.agents["node-00"].is_paused = False
    nodes.publish("node-00")
    if restarts:
        plane.start_extender()
    wait_until(lambda: is_bound(nodes, "a"))


def test_stock_scheduler_works_without_the_extender(plane, nodes):
    plane.processes["extender"].kill()
    plane.processes["extender"].wait()
    try:
        assert start(plane, nodes, "unaffected", 1, STOCK) == "node-00"
    finally:
        plane.start_extender()


def test_pods_are_preempted_only_if_that_makes_room(plane, nodes):
    for name, cpus, priority in (("a", 8, "urgent"), ("low-a", 6, ""), ("b", 10, "urgent"), ("low-b", 6, "")):
        start(plane, nodes, name, cpus, priorityClassName=priority)
    leave_pending(plane, "in-vain", 12, priorityClassName="urgent")  # both victims free 6 CPUs on each NUMA node
    nodes.wait_until_quiet(PINFOLD)
    assert [name for name, each in nodes.pods.items() if "deletionTimestamp" not in each["metadata"]] == [
        *("a", "low-a", "b", "low-b", "in-vain")
    ]
    start(plane, nodes, "fits", 6, priorityClassName="urgent")
    assert len(nodes.pods.keys() & {"low-a", "low-b"}) == 1


def test_replicas_in_an_empty_pool_get_a_node_each(plane):
    with simulated_nodes(plane, 3, NodeSettings()) as nodes:
        nodes.wait_until_quiet(PINFOLD)
        assert len({start(plane, nodes, f"web-{number}", 2) for number in range(3)}) == 3


def test_every_pod_can_grow_until_the_pool_is_busy_and_most_can_then(plane):
    """kube-scheduler breaks ties at random, so only the benchmark compares the counts with the stock scheduler's."""
    low, half, (grown, pods) = count_resizes(plane, PINFOLD, seed=1)
    assert (low, half) == ((15, 15), (29, 29))
    assert grown > pods / 2


def test_pod_keeps_its_room_while_its_volume_is_created(plane):
    """The pool is busy, so both pods prefer the node with 8 + 4 free CPUs. Only one of them fits there."""
    storage = {
        "metadata": {"name": "local"},
        "provisioner": "example.com/a",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    plane.call("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
    size = {
        "storageClassName": "local",
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    }

    def selected_node(claim):
        annotations = plane.call("GET", f"{CLAIMS}/{claim}")["metadata"].get("annotations", {})
        return annotations.get("volume.kubernetes.io/selected-node")

    with simulated_nodes(plane, 2, NodeSettings()) as nodes:
        for name in ("db-0", "db-1"):
            plane.call("POST", CLAIMS, {"metadata": {"name": name}, "spec": size})
        for name, cpus, node in (("a", 6, "00"), ("b", 12, "00"), ("c", 14, "01"), ("d", 5, "01")):
            start(plane, nodes, name, cpus, nodeName=f"node-{node}")
        nodes.wait_until_quiet(PINFOLD)
        for name in ("db-0", "db-1"):
            volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]
            plane.call("POST", PODS, pod_manifest(name, PINFOLD, 6, volumes=volumes))
        chosen = [wait_until(lambda name=name: selected_node(name), name, interval=0.2) for name in ("db-0", "db-1")]
        assert chosen == ["node-00", "node-01"]
        assert start(plane, nodes, "beside", 4) in chosen


def test_backlog_is_not_retried_before_a_new_pod(plane, nodes):
    """The scheduler takes the pods of its active queue by priority, and those of its backoff queue only when it is idle."""
    start(plane, nodes, "other", 1)
    for number in range(20):
        plane.call("POST", PODS, pod_manifest(f"job-{number}", PINFOLD, 17, priorityClassName="urgent"))
    start(plane, nodes, "first", 1)
    for _ in range(3):  # each takes a second, and a backoff as short as that would end
        nodes.wait_until_quiet(PINFOLD)
    before = plane.count_activated_pods(PINFOLD)
    plane.call("PATCH", f"{PODS}/other", {"metadata": {"labels": {"changed": "true"}}}, MERGE)
    start(plane, nodes, "small", 1)
    assert plane.count_activated_pods(PINFOLD) - before == 1


def test_one_victim_suffices_although_it_leaves_the_api_server_before_its_nodes_report(plane):
    with simulated_nodes(plane, 3, NodeSettings(report_seconds=2)) as nodes:
        for node in nodes.agents:
            for cpus in (14, 16):
                name = f"{node}-{cpus}"
                plane.call(
                    "POST", PODS, pod_manifest(name, STOCK, cpus, nodeName=node, terminationGracePeriodSeconds=0)
                )
        nodes.wait_until_quiet(PINFOLD)
        running = {"containerStatuses": [{"name": "main", "state": {"running": {}}}]}
        for name in list(nodes.pods):
            plane.call("PATCH", f"{PODS}/{name}/status", {"status": running}, MERGE)
        start(plane, nodes, "urgent", 14, priorityClassName="urgent")
        nodes.wait_until_quiet(PINFOLD)
        assert (len(nodes.pods), nodes.rejected) == (6, set())
        for name in list(nodes.pods):  # a deleted pod with a running container would keep its room in the next test
            plane.call("PATCH", f"{PODS}/{name}/status", {"status": {"phase": "Succeeded"}}, MERGE)


def test_benchmark_finds_no_rejected_or_overlooked_pod_in_a_burst(plane):
    scenario = replace(SCENARIOS["restricted, scope container, up to 20 CPUs"], rounds=2)
    rejected, overlooked, in_use = compare(plane, "", scenario, range(1, 2))
    assert (rejected.measured.most, overlooked.measured.most) == (0, 0)
    # The nodes are busy. Whether they reject a pod of the stock scheduler depends on how it breaks ties.
    assert in_use.measured.least > 50


@pytest.mark.parametrize("scheduler", [STOCK, PINFOLD])
@pytest.mark.kubernetes_1_34
def test_scheduler_that_stops_binds_no_pod_without_its_devices(plane, nodes, scheduler):
    """When it stops, the scheduler abandons its writes to the claims, but still asks an extender to bind their pods."""
    names = [f"{scheduler}-{number}" for number in range(100)]
    devices = [{"name": name} for name in names]
    pool = {"name": scheduler, "generation": 1, "resourceSliceCount": 1}
    offer = {"driver": claims.DRIVER, "nodeName": "node-00", "pool": pool, "devices": devices}
    plane.call("POST", SLICES, {"metadata": {"name": scheduler}, "spec": offer})
    device_class = {"apiVersion": claims.VERSION, "kind": "DeviceClass", "metadata": {"name": claims.DRIVER}}
    plane.call("PATCH", f"{DEVICE_CLASSES}/{claims.DRIVER}", device_class, APPLY, fieldManager="test")

    def stop():
        plane.processes[scheduler].terminate()
        plane.processes[scheduler].wait()

    def count_bound():
        return sum(is_bound(nodes, name) for name in names)

    stop()
    for name in names:
        plane.call("POST", claims.CLAIMS, claims.claim(name, 1))
        manifest = pod_manifest(name, scheduler, 1)
        manifest["spec"]["containers"][0]["resources"] = {}
        plane.call("POST", PODS, claims.with_claim(manifest, resourceClaimName=name))
    plane.launch_scheduler(scheduler)
    wait_until(count_bound)
    stop()
    assert count_bound() < len(names)
    plane.launch_scheduler(scheduler)
    wait_for_value(count_bound, len(names), timeout=120)
    listed = plane.call("GET", claims.CLAIMS)["items"]
    assert [claim["metadata"]["name"] for claim in listed if not claim["status"].get("reservedFor")] == []

"""Every way to request a GPU gives the same result, from files and from the accountant."""

import threading
from contextlib import ExitStack, contextmanager

import pytest

from pinfold.parts.queues.accountant.cluster_listing import list_cluster_objects
from pinfold.parts.queues.accountant.object_loading import ClusterObjectCache, QueueObjectPoller
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.servers.health import HealthChecks
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.api_server import APIServer, kubeconfig
from tests.parts.queues.accountant.clusters import Clock, pod, pod_group, report
from tests.parts.queues.manifests import answer, node, queue, run, template, workload

DRIVER = "gpu.example.com"
ONE_GPU = {"exactly": {"deviceClassName": DRIVER}}
WAYS = ["device plugin", "memory", "claim", "extended resource"]


def dra(kind, name, spec, **metadata):
    metadata = {"name": name, "namespace": "prod", **metadata}
    return {"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec}


def resource_slice(name, count, **spec):
    devices = [{"name": f"gpu-{index}"} for index in range(count)]
    return dra("ResourceSlice", name, {"driver": DRIVER, "nodeName": "n1", "devices": devices, **spec})


def claim(name, *requests, **metadata):
    return dra("ResourceClaim", name, {"devices": {"requests": list(requests)}}, **metadata)


def job(name, team, way, on="n1"):
    member = {"apiVersion": "v1", "kind": "Pod", **pod(name, "1", group=name, nodeName=on)}
    member["status"]["phase"] = "Running" if on else "Pending"
    group = pod_group(name, team)
    group["spec"]["preemptibility"] = "preemptible"
    objects = [group, member]
    if way == "memory":
        member["metadata"]["annotations"]["nvidia.com/container.c.gpu-memory.limit"] = "40Gi"
    elif way == "claim":
        member["spec"]["resourceClaims"] = [{"name": "gpu", "resourceClaimTemplateName": "gpu"}]
        member["status"]["resourceClaimStatuses"] = [{"name": "gpu", "resourceClaimName": name}]
        objects.append(claim(name, ONE_GPU))
    elif way == "shared claim":
        member["spec"]["resourceClaims"] = [{"name": use, "resourceClaimName": "shared"} for use in ("one", "again")]
    else:
        member["spec"]["containers"][0]["resources"]["requests"]["nvidia.com/gpu"] = "1"
    if way == "extended resource":
        member["status"]["extendedResourceClaimStatus"] = {"resourceClaimName": name}
        objects.append(claim(name, ONE_GPU, annotations={"resource.kubernetes.io/extended-resource-claim": "true"}))
    return objects


EMPTY = [queue("a", 1), queue("b", 1), node("n1", 0), resource_slice("gpus", 2)]


def cluster(way):
    """Team a uses both GPUs, and team b waits for one."""
    base = [*EMPTY[:2], node("n1", 2, **{"nvidia.com/gpu.memory": "40960"})] if way in WAYS[:2] else EMPTY
    return [*base, *job("pg", "a", way), *job("young", "a", way), *job("urgent", "b", way, on="")]


def allocated_gpus(documents):
    return answer(documents, "status")[1]["queues"][0]["allocated"]["gpu"]


@contextmanager
def watching(api, *, pods=True):
    """Yield an accountant, and a function that updates it and returns its view."""
    with api.running(), ExitStack() as stack:
        cache = ClusterObjectCache(ConnectionSettings(api.part.url), pods=pods)
        stack.callback(cache.stop)
        cache.start()
        clock = Clock()
        service = AccountantService(AccountantOptions(), clock)
        poller = QueueObjectPoller([], cache, service, HealthChecks())

        def view():
            poller.poll()
            clock.now += 2  # views are cached
            return service.get_shard_view("")

        wait_until(lambda: view().shares)
        yield service, view


@pytest.mark.parametrize("way", WAYS[1:])
@pytest.mark.parametrize("command", [("status",), ("reclaim", "--job", "prod/urgent"), ("simulate",)])
def test_files_give_the_result_of_a_device_plugin(way, command):
    assert answer(cluster(way), *command) == answer(cluster("device plugin"), *command)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("way", WAYS)
def test_accountant_reclaims_one_gpu(way):
    with watching(APIServer(*cluster(way))) as (service, view):
        wait_until(lambda: (view().total.gpu, view().shares["a"].allocated.gpu) == (2, 2))
        result = QueueQueries(service).find_reclaim_victims({"job": "prod/urgent"}).encoded()
        assert [victim["job"] for victim in result["victims"]] == ["prod/young"]
        wait_until(lambda: not view().snapshot.remarks)


@pytest.mark.parametrize(
    ("requests", "gpus"),
    [
        ([{"exactly": {"deviceClassName": "Big-GPU", "allocationMode": "ExactCount", "count": 3}}, ONE_GPU], 4),
        ([{"exactly": {"deviceClassName": DRIVER, "allocationMode": "All"}}], 1),
        ([{"exactly": {"deviceClassName": DRIVER, "allocationMode": "Some"}}], 0),
        ([{"exactly": {"deviceClassName": "nic.example.com"}}, ONE_GPU], 1),
        ([{"firstAvailable": [{"deviceClassName": DRIVER}]}], 0),
        pytest.param([{"deviceClassName": DRIVER, "count": 2}], 2, id="v1beta1"),
    ],
)
def test_claim_counts_its_exact_requests_for_gpus(requests, gpus):
    claims = [claim("shared", *requests), claim("shared", *[ONE_GPU] * 9, namespace="other")]
    assert allocated_gpus([*EMPTY, *job("pg", "a", "shared claim"), *claims]) == gpus


def test_node_has_the_devices_of_its_gpu_drivers():
    others = [resource_slice("nics", 8, driver="nic"), resource_slice("all", 8, nodeName=None, allNodes=True)]
    assert answer([*EMPTY, EMPTY[-1], resource_slice("more", 1), *others], "status")[1]["total"]["gpu"] == 3


def test_shared_claim_counts_for_each_pod_but_takes_one_gpu_of_the_node():
    sharing = [*job("one", "a", "shared claim"), *job("two", "a", "shared claim"), claim("shared", ONE_GPU)]
    documents = [*EMPTY, *sharing, *job("urgent", "b", "claim", on="")]
    assert allocated_gpus(documents) == 2
    assert "fits without evictions" in run(documents, "reclaim", "--job", "prod/urgent").stdout


def test_claim_cannot_use_the_gpus_of_a_device_plugin():
    assert (
        "decision: reclaim; on n1" in run([*cluster("claim"), node("n2", 1)], "reclaim", "--job", "prod/urgent").stdout
    )


def test_manifest_gets_the_gpus_of_its_claim_templates():
    uses = [{"name": name, "resourceClaimTemplateName": "gpu"} for name in ("one", "two")]
    source = dra("ResourceClaimTemplate", "gpu", {"spec": claim("", ONE_GPU)["spec"]}, namespace=None)
    documents = [*EMPTY, queue("team", 2), source, workload("Job", template(0, resourceClaims=uses))]
    assert "requests gpu 2 GPUs to start" in run(documents, "reclaim", "--job", "w").stdout


def test_queue_status_lists_claimed_gpus_by_their_class():
    assert allocated_gpus([{**queue("a"), "status": {"allocated": {DRIVER: "2", "run.ai/gpu.memory": "9"}}}]) == 2


def test_missing_slices_are_noted():
    documents = [document for document in cluster("extended resource") if document["kind"] != "ResourceSlice"]
    assert "pods use GPUs on 1 node that lists none" in run(documents, "reclaim", "--job", "prod/urgent").stderr


def test_invalid_claim_is_named():
    result = run([*EMPTY, claim("bad", {"exactly": {"deviceClassName": DRIVER, "count": "two"}})], "status")
    assert result.return_value == 2
    assert "ResourceClaim bad: spec.devices.requests[0].exactly.count" in result.output


def test_accountant_follows_claims_and_slices_and_agrees_with_the_nodes_report():
    *objects, late_claim = job("pg", "a", "claim")
    api = APIServer(*EMPTY, *objects)
    with watching(api) as (service, view):
        service.apply_node_report(report(1, {"pg": 1}))
        wait_until(lambda: "cannot be listed" not in str(view().snapshot.remarks))
        assert "1 pod has resource claims" in view().snapshot.remarks[0]
        api.put(late_claim)
        wait_until(lambda: (view().total.gpu, view().shares["a"].allocated.gpu) == (2, 1))
        assert (view().capture.disagreements, view().snapshot.remarks) == ({}, ())
        api.put(EMPTY[-1], "DELETED")
        wait_until(lambda: view().total.gpu == 0)
        assert "1 node that lists none" in view().snapshot.remarks[0]
        api.put(late_claim, "DELETED")
        wait_until(lambda: view().shares["a"].allocated.gpu == 0)
        api.put(objects[1], "DELETED")
        wait_until(lambda: not view().snapshot.remarks)


def test_accountant_without_pods_says_that_it_counts_no_claims():
    with watching(APIServer(*cluster("claim")), pods=False) as (_, view):
        wait_until(lambda: "pods are not watched" in str(view().snapshot.remarks))


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("status", [403, 404, 503])
def test_kinds_that_cannot_be_listed_are_no_problem(status, tmp_path):
    api = APIServer(*cluster("device plugin"))
    api.failing = {"ResourceSlice": status, "ResourceClaim": status}
    notes = 0 if status == 404 else 2
    with watching(api) as (service, view):
        listed = list_cluster_objects(kubeconfig(tmp_path / "config", api.part.url))
        assert (len(listed.others), listed.gaps, listed.problems) == (notes, (), ())
        wait_until(lambda: [f"HTTP {status}" in remark for remark in view().snapshot.remarks] == [True] * notes)
        assert (view().snapshot.problems, service.can_lead()) == ((), True)
        api.put(resource_slice("new", 1))
        api.failing.clear()
        wait_until(lambda: view().total.gpu == 3 and not view().snapshot.remarks)


def test_accountant_notes_a_list_that_hangs_and_does_not_wait_for_it():
    released = threading.Event()
    api = APIServer(*cluster("device plugin"))
    api.generated["ResourceSlice"] = (1, lambda _: released.wait() and resource_slice("new", 1))
    try:
        with watching(api) as (service, view):
            wait_until(lambda: "ResourceClaim" not in str(view().snapshot.remarks))
            assert (view().total.gpu, view().capture.complete, service.can_lead()) == (2, True, True)
            assert "ResourceSlice objects cannot be listed" in str(view().snapshot.remarks)
            released.set()
            wait_until(lambda: view().total.gpu == 3 and not view().snapshot.remarks)
    finally:
        released.set()

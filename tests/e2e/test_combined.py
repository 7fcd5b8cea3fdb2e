"""The scheduler, the accountant, the device plugin and claims together, on two workers that are shown two NUMA nodes.

Each round makes a seeded mix of changes at once, during a restart. When the cluster is quiet, every interface must agree with
`expected_totals`. PINFOLD_COMBINED_SEEDS selects other seeds, such as "2,3".
"""

import os
import random
import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from fractions import Fraction
from itertools import count, cycle, product

import grpc
import pytest

from pinfold.errors import AgentError
from pinfold.model.occupancy import SHORTAGE_ANNOTATION
from pinfold.model.pod import CPU_PREFERENCES
from tests import rotation
from tests.e2e import claims
from tests.e2e import expected_totals as expected
from tests.e2e.api import API, PODS
from tests.e2e.cluster import NODE
from tests.e2e.device_sequences import KUBELET, POLICY, added_tokens
from tests.e2e.expected_totals import APIPod, Worker
from tests.e2e.node import POLLING
from tests.e2e.numa_node import GPU, SIMULATED, bare_numa_worker
from tests.e2e.queue_objects import GROUP, SERVICE, SYSTEM, definition, pod_group, queue, resource
from tests.e2e.workloads import pod
from tests.harness.waiting import wait_until
from tests.systemd.document import bash_blocks

pytestmark = [
    pytest.mark.real,
    pytest.mark.kubernetes_1_34,
    pytest.mark.timeout(1200),
]  # the first test builds the image

SEEDS = [int(each) for each in os.environ.get("PINFOLD_COMBINED_SEEDS", "5").split(",")]
WORKERS = ("node3", "node4")
LIMITS = {"small": 24, "large": 64}  # CPUs, by queue
CLAIMABLE = (1, 30)  # by NUMA node; the scheduler takes them in this order, and never runs out
PRIORITIES = (10, 10, 20, 30)
OWN_PODS = "/api/v1/namespaces/kube-system/pods"
TOPOLOGIES = "/apis/topology.node.k8s.io/v1alpha2/noderesourcetopologies"
COMPONENTS = {"agent": "pinfold", "scheduler": "pinfold-scheduler", "accountant": "pinfold-queues"}
ALONE = {"enabled": True, "replicas": 1, "nodeSelector": {"kubernetes.io/hostname": NODE}}
MEMORY = {"memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}]}
VALUES = {
    "devicePlugin": {"enabled": True},
    "scheduler": ALONE,
    "accountant": ALONE,
    "pools": {"numa": {"config": SIMULATED | MEMORY | {"topologyManagerPolicy": POLICY}}},
}


def pretend_enforcement():
    """Return a policy that reports the workers' agents as enforcing. The scheduler would otherwise avoid them."""
    name, version = "pretend-enforcement", "admissionregistration.k8s.io/v1beta1"
    status = "object.metadata.annotations['pinfold.dev/status']"
    enforcing = f"""{status}.replace('"mode":"Observing"', '"mode":"Enforcing"')"""
    patch = f"[JSONPatch{{op: 'replace', path: '/metadata/annotations/pinfold.dev~1status', value: {enforcing}}}]"
    rule = {"apiGroups": ["topology.node.k8s.io"], "apiVersions": ["*"], "resources": ["noderesourcetopologies"]}
    policy = {
        "matchConstraints": {"resourceRules": [rule | {"operations": ["CREATE", "UPDATE"]}]},
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": patch}}],
        "failurePolicy": "Ignore",
        "reinvocationPolicy": "Never",
    }
    return [
        resource(version, "MutatingAdmissionPolicy", name, **policy),
        resource(version, "MutatingAdmissionPolicyBinding", name, policyName=name),
    ]


@pytest.fixture(scope="module")
def workers(machine, guide):
    """The workers, with everything enabled. Afterwards, the cluster is as it was."""
    kinds = [definition("Queue", "v2", "Cluster"), definition("PodGroup", "v2alpha2", "Namespaced")]
    priority = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass"}
    objects = [*kinds, *pretend_enforcement()]
    objects += [priority | {"metadata": {"name": f"mix-{each}"}, "value": each} for each in sorted(set(PRIORITIES))]

    def restore():
        machine.kubectl("label", "namespace", "default", "pinfold/align-devices-")
        machine.wait(
            "delete", "pod", *SYSTEM, "--selector=app.kubernetes.io/name in (pinfold-queues,pinfold-scheduler)"
        )
        machine.kubectl(*SYSTEM, "delete", "lease/pinfold-queues", "lease/pinfold-scheduler", "--ignore-not-found")
        machine.kubectl("delete", *(f"{each['kind']}/{each['metadata']['name']}" for each in objects))
        API(machine).request("DELETE", "/api/v1/namespaces/default/events")
        machine.wait_for_agent()

    with ExitStack() as stack:
        machine.apply(*objects)
        stack.callback(restore)
        with ThreadPoolExecutor() as threads:
            starts = [threads.submit(stack.enter_context, bare_numa_worker(machine, KUBELET, name)) for name in WORKERS]
            image = threads.submit(machine.import_scheduler_image, machine)
            machine.wait("condition=Established", *(f"crd/{each}.{GROUP}" for each in ("queues", "podgroups")))
            machine.apply(
                *(queue(name, 1000 * cpus) for name, cpus in LIMITS.items()),
                *map(pod_group, LIMITS, LIMITS, strict=False),
            )
            image.result()
            try:
                machine.upgrade(VALUES)
            finally:
                wait(starts)
                stack.callback(machine.upgrade, {})  # it runs first, so its rollouts overlap the removal of the workers
        found = [each.result() for each in starts]
        for numa in found:
            claims.start_driver(machine, numa.node, CLAIMABLE)
        machine.kubectl("label", "node", *WORKERS, "pinfold/enabled=true", "pinfold/pool=numa")
        machine.kubectl("label", "namespace", "default", "pinfold/align-devices=true")
        wait_until(lambda: added_tokens(found[0], found[0].pod("probe", 2, {GPU: 1})), "the token policy", **POLLING)
        yield found


class Mix:
    """Makes seeded changes, and compares the cluster with the expected totals. It prints what it does."""

    def __init__(self, cluster, workers, seed: int) -> None:
        self._cluster, self._workers, self._request = cluster, workers, API(cluster).request
        self._chance, self._names = random.Random(seed), (f"mix-{seed}-{number}" for number in count())
        self._preferences = cycle(("", "whole-cores", "", "one-thread-per-core,one-l3-cache", "one-l3-cache"))
        self._claims = cycle(("container", "", "pod", ""))  # who names a claim
        self._began = time.monotonic()
        self._address = cluster.get(*SYSTEM, "service/pinfold-queues")["spec"]["clusterIP"]
        self._ca = cluster.directory / "queues-ca.crt"
        self._ca.write_text(cluster.get(*SYSTEM, "configmap/pinfold-queues-ca")["data"]["ca.crt"])
        self._pods: dict[str, APIPod] = {}  # at the last quiet point
        self._unplaced: set[str] = set()
        self.seen = Counter[str]()

    def run_round(self, changes: str, restart: str = "") -> None:
        """Make changes in a seeded order: `c` creates a pod, `r` resizes one, and `d` deletes one."""
        before, priorities, deleted, may_race = self._pods, {}, set(), restart == "kubelet"
        with ThreadPoolExecutor() as threads:
            restarting = threads.submit(self._restart, restart, self._chance.choice(self._workers))
            for change in self._chance.sample(changes, len(changes)):
                running = sorted(
                    name for name, each in before.items() if each.phase == "Running" and name not in deleted
                )
                if change == "c" or not running:
                    priorities |= self._create()
                elif change == "r":
                    may_race |= self._resize(before[self._chance.choice(running)])
                else:
                    deleted.add(self._delete(self._chance.choice(sorted(before.keys() - deleted))))
            restarting.result()
        unplaced = self._unplaced
        self.wait_until_quiet()

        # The scheduler cannot foresee that a resize takes the room, or that a starting kubelet lacks its devices.
        failed = {name: each.message for name, each in self._pods.items() if each.phase == "Failed"}
        assert may_race or not (failed or self._unplaced - unplaced), (failed, self._unplaced)
        priorities |= {name: each.priority for name, each in before.items()}
        waited = priorities.keys() - {name for name, each in before.items() if each.node}
        victims = priorities.keys() - self._pods.keys() - deleted
        for name in victims:
            assert priorities[name] < max(map(priorities.get, waited), default=0), f"{name} was preempted for no pod"
        pending = [each for each in self._pods.values() if not each.node]
        self.seen.update(preempted=len(victims), failed=len(failed), unplaced=len(self._unplaced), pending=len(pending))
        self._log(f"quiet with {len(self._pods)} pods; so far {dict(self.seen)} {failed or ''}")
        for name in (*failed, *sorted(each.name for each in pending)[3:]):
            del self._pods[self._delete(name)]

    def wait_until_quiet(self) -> None:
        errors = []

        def agrees():
            try:
                self._compare()
            except (AssertionError, AgentError, grpc.RpcError) as error:
                errors[:] = [error]
                return False
            return True

        try:
            wait_until(agrees, lambda: f"the cluster does not agree with its pods: {errors[0]!r:.600}", **POLLING)
        except AssertionError as timeout:
            print(self._cluster.kubectl("get", "pods,events", "-o", "wide"))
            raise timeout from errors[0]

    def _compare(self) -> None:
        pods = self._list_pods()
        assert not (changing := [name for name, each in pods.items() if not each.is_settled]), changing
        own = self._request("GET", OWN_PODS)["items"]
        assert len(own) == 2 * (1 + len(WORKERS)) + 2, (
            "the agents, the device plugins, the scheduler and the accountant"
        )
        for each in own:
            conditions = {condition["type"]: condition["status"] for condition in each["status"].get("conditions", ())}
            assert (conditions.get("Ready"), "deletionTimestamp" in each["metadata"]) == ("True", False), each[
                "metadata"
            ]["name"]
        workers = []
        claimed = claims.list_claimed_nodes(API(self._cluster))
        for numa in self._workers:
            running = {name: each for name, each in pods.items() if (each.node, each.phase) == (numa.name, "Running")}
            topology = self._request("GET", f"{TOPOLOGIES}/{numa.name}")
            workers.append(Worker(numa.name, running, numa.status(), numa.served_pods(), numa.kubelet_pods(), topology))
            expected.check_status(workers[-1])
            expected.check_claims(workers[-1], claimed)
            expected.check_podresources_and_annotations(workers[-1])
            expected.check_topology_object(workers[-1])
        pending = [each for each in pods.values() if not each.node]
        for waiting in pending:
            expected.check_pending_pod(waiting, workers, pending)
        self._compare_queues(list(pods.values()))
        versions = [{name: each.version for name, each in listed.items()} for listed in (pods, self._list_pods())]
        assert versions[0] == versions[1]
        self._pods, self._unplaced = pods, {name for each in workers for name in each.unplaced}
        self.seen.update(gpus=sum(each.gpus for each in pods.values() if each.node))
        self.seen.update(preferences=sum(bool(each.preferences) for each in pods.values() if each.node))
        claiming = [entry for each in workers for entry in each.entries.values() if entry.get("claimedDevices")]
        self.seen.update("claims elsewhere" if entry["misaligned"] else "claims aligned" for entry in claiming)
        self.seen.update(degraded=sum(bool(entry["degraded"]) for each in workers for entry in each.entries.values()))
        self._follow_resize_guide(pods)

    def _follow_resize_guide(self, pods) -> None:
        """Run the guide's commands for the pods whose resize waits. `_compare` has checked their annotations."""
        reasons = {name: each.annotations.get(SHORTAGE_ANNOTATION) for name, each in pods.items()}
        print_reason, list_pods = bash_blocks("resize.md", "Detect a resize that is not pinned")
        for name in filter(reasons.get, reasons):
            printed = self._cluster.run("bash", "-ec", print_reason.replace("pod/db", f"pod/{name}"))
            assert printed.split()[-1] == reasons[name]
            assert f"default/{name}" in self._cluster.run("bash", "-ec", list_pods).split()
            self.seen["shortages"] += 1

    def _compare_queues(self, pods) -> None:
        """Compare the totals, and check that the webhook admits growth up to the limit, and no more."""
        target = ("--resolve", f"{SERVICE}:9558:{self._address}", f"https://{SERVICE}:9558/metrics")
        page = self._cluster.run("curl", "-sS", "-m", "10", "--noproxy", "*", "--cacert", self._ca, *target)
        series = re.findall(r'^pinfold_queue_(\w+)\{queue="(\w+)",resource="(\w+)"\} (\S+)$', page, re.M)
        found = {(name, metric, kind): Fraction(value) for metric, name, kind, value in series}
        for name, limit in LIMITS.items():
            totals = expected.queue_totals(pods, name)
            assert {key: found.get((name, *key), 0) for key in totals} == totals, name
            room = max(limit - totals["allocated", "cpu"], 0)
            running = [each for each in pods if each.queue == name and each.phase == "Running" and not each.names_claim]
            for each in running[:1]:
                refusal = self._patch_cpus(each, each.effective + room + 1, "?dryRun=All")
                if "enough allocatable resources" in refusal:
                    continue  # API server 1.36 rejects a size beyond the node's before it calls a webhook
                assert "exceeds limit" in refusal
                assert self._patch_cpus(each, each.effective + room, "?dryRun=All") == ""
                self.seen["limits checked"] += 1

    def _list_pods(self) -> dict[str, APIPod]:
        return {each["metadata"]["name"]: APIPod(each) for each in self._request("GET", PODS)["items"]}

    def _create(self) -> dict[str, int]:
        """Create a pod, and return its name and priority."""
        choose, name = self._chance.choice, next(self._names)
        kind, cpus = choose(
            [*(("limits", str(each)) for each in (2, 4, 4, 6, 6, 8, 10)), ("limits", "1500m"), ("requests", "2")]
        )
        resources = {"limits": {GPU: "1"} if self._chance.random() < 0.5 else {}}
        resources[kind] = resources.get(kind, {}) | {"cpu": cpus, "memory": str(expected.MEMORY_BYTES)}
        priority, group = choose(PRIORITIES), choose(sorted(LIMITS))
        spec = {
            "schedulerName": "pinfold",
            "priorityClassName": f"mix-{priority}",
            "automountServiceAccountToken": False,
        }
        manifest = pod(name, resources, nodeSelector={"pinfold/pool": "numa"}, **spec)
        manifest["metadata"]["annotations"] = {"pod-group-name": group}
        if kind == "limits" and cpus.isdecimal() and (preferences := next(self._preferences)):
            manifest["metadata"]["annotations"][CPU_PREFERENCES] = preferences
        if owner := next(self._claims):
            manifest = claims.with_claim(manifest)
        if owner == "pod":
            del manifest["spec"]["containers"][0]["resources"]["claims"]
        self._request("POST", PODS, manifest)
        self._log(f"create {name} in {group} with priority {priority}: {resources} {owner and 'and a claim'}")
        return {name: priority}

    def _resize(self, found: APIPod) -> bool:
        """Resize a pod, and return whether it grows. The accountant may reject that."""
        cpus = max(found.desired + self._chance.choice((-3, -1, 1, 2, 4)), 1 + found.desired % 1)
        cpus += cpus % 2 if found.has_whole_cores else 0
        error = self._patch_cpus(found, cpus)
        self._log(f"resize {found.name} from {found.desired} to {cpus} {error}")
        if found.names_claim and "only cpu and memory resources are mutable" in error:
            return False  # a limit of the API server
        assert not error or "not found" in error or (cpus > found.desired and "resize.queues.pinfold.dev" in error)
        self.seen["resizes rejected" if error else "resized"] += 1
        return not error and cpus > found.desired

    def _patch_cpus(self, found: APIPod, cpus: Fraction, query: str = "") -> str:
        """Request a resize, and return the API server's error, or ""."""
        resources = {kind: {"cpu": f"{cpus * 1000}m"} for kind in ("requests", "limits")[: 1 + found.is_guaranteed]}
        patch = {"spec": {"containers": [{"name": "main", "resources": resources}]}}
        return self._request("PATCH", f"{PODS}/{found.name}/resize{query}", patch, check=False).get("message", "")

    def _delete(self, name: str) -> str:
        self._request("DELETE", f"{PODS}?fieldSelector=metadata.name={name}")  # it may have been preempted
        self._log(f"delete {name}")
        return name

    def _restart(self, component: str, numa) -> None:
        if not component:
            return
        self._log(f"restart the {component}" + f" of {numa.name}" * (component in ("agent", "kubelet")))
        if component == "kubelet":
            numa.restart_kubelet()
            self._cluster.wait("delete", f"resourceslice/{numa.name}")  # the kubelet may do that after the registration
            claims.publish_devices(self._cluster, numa.node, CLAIMABLE)
        else:
            selector = f"labelSelector=app.kubernetes.io/name={COMPONENTS[component]}"
            node = numa.name if component == "agent" else NODE
            assert self._request("DELETE", f"{OWN_PODS}?{selector}&fieldSelector=spec.nodeName={node}")["items"]

    def _log(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:6.1f} s: {text}", flush=True)


@pytest.mark.parametrize("seed", SEEDS)
def test_all_interfaces_agree_with_the_pods_after_changes_and_restarts(cluster, workers, seed, pytestconfig):
    # An agent without cgroups keeps a pod that was deleted during its restart for 20 s, so the short run avoids that.
    rounds = [("ccrrr", "agent"), ("cccrrd", "accountant"), ("cccrrdd", "scheduler"), ("ccrrrd", "")]
    if rotation.is_selected(pytestconfig, "combined-rounds"):
        rounds = list(product(("ccrrrd", "ccrrrd", "cccdd", "cccrdd"), (*COMPONENTS, "kubelet", "", "")))
    mix = Mix(cluster, workers, seed)
    mix.wait_until_quiet()
    mix.run_round("c" * 12)
    for changes, restart in random.Random(seed).sample(rounds, len(rounds)):
        mix.run_round(changes, restart)
    assert {"gpus", "claims aligned", "preferences", "resized", "limits checked"} <= (+mix.seen).keys()

"""Scenarios that must end alike with the static kubelet and with pinfold's device plugin. Each returns what it has observed."""

import base64
import json
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.e2e.cluster import Cluster
from tests.e2e.device_sequences import Arrival, Driver
from tests.e2e.node import POLLING
from tests.e2e.numa_node import GPU, VF
from tests.e2e.patch_webhook import PORT
from tests.e2e.workloads import container, pod
from tests.harness.waiting import wait_until
from tests.systemd.cache import REPOSITORY
from tests.twin.compare import Snapshot

PRIORITIES = (3, 1, 4, 2, 1000)  # the last one is urgent


@contextmanager
def priorities_and_webhook(cluster: Cluster) -> Iterator[None]:
    """Temporarily add the priority classes, and `patch_webhook` for the pods with the label `patch`."""
    certificate, key = cluster.directory / "webhook.crt", cluster.directory / "webhook.key"
    subject = ("-subj", "/CN=webhook", "-addext", "subjectAltName=IP:127.0.0.1")
    cluster.run(
        "openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", *subject, "-out", certificate, "-keyout", key
    )
    command = f"setsid {sys.executable} -m tests.e2e.patch_webhook {certificate} {key} > /dev/null 2>&1 < /dev/null"
    pid = cluster.run("sh", "-c", f"{command} & echo $!", cwd=REPOSITORY).strip()
    hook = {
        "name": "patch.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "objectSelector": {"matchLabels": {"patch": "true"}},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
        "clientConfig": {
            "url": f"https://127.0.0.1:{PORT}",
            "caBundle": base64.b64encode(certificate.read_bytes()).decode(),
        },
    }
    webhook = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration"}
    priority = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass"}
    objects = [
        {**webhook, "metadata": {"name": "patch"}, "webhooks": [hook]},
        *({**priority, "metadata": {"name": f"priority-{each}"}, "value": each} for each in PRIORITIES),
    ]
    try:
        cluster.apply(*objects)
        probe = json.dumps(_patched(pod("probe"), {"op": "add", "path": "/metadata/labels/patch", "value": "applied"}))
        dry_run = ("create", "--dry-run=server", "-o", "jsonpath={.metadata.labels.patch}", "-f", "-")
        wait_until(lambda: cluster.kubectl(*dry_run, stdin=probe, check=False) == "applied", "the webhook", **POLLING)
        yield
    finally:
        cluster.kubectl("delete", *(f"{each['kind']}/{each['metadata']['name']}" for each in objects))
        cluster.run("kill", pid)


def preemption(driver: Driver) -> Snapshot:
    """Pinned pods without devices hold 28 of 30 CPUs, and an urgent pod with a GPU arrives."""
    names = [f"priority-{each}" for each in PRIORITIES]
    driver.wait_for_tokens()
    for name in names[:-1]:
        driver.submit(driver.running_pod(name, 7, {}), priorityClassName=name)
    driver.wait_until_started(*names[:-1])
    driver.schedule(driver.numa.pod(names[-1], 6, {GPU: 1}), priorityClassName=names[-1])
    driver.outcome(names[-1])
    left = [name for name, each in driver.pods().items() if "deletionTimestamp" not in each["metadata"]]
    found = {name: {"outcome": driver.outcome(name) if name in left else "preempted"} for name in names}
    driver.clear()
    return found


def changed_pods(driver: Driver) -> Snapshot:
    """NUMA node 0 has 2 free CPUs, and pods arrive whose need for CPUs differs from their first container's manifest."""

    def resized(before, after):
        paths = (f"/spec/containers/0/resources/{each}/cpu" for each in ("requests", "limits"))
        manifest = driver.numa.pod(f"from-{before}-to-{after}", before, {GPU: 1})
        return _patched(manifest, *({"op": "replace", "path": each, "value": str(after)} for each in paths))

    def with_init_container(cpus):
        manifest = driver.numa.pod(f"init-{cpus}", 4, {GPU: 1})
        limits = {"cpu": str(cpus), "memory": "64Mi", GPU: "1"}
        manifest["spec"]["initContainers"] = [container("setup", {"limits": limits})]
        return manifest

    proxy = {"op": "add", "path": "/spec/containers/-", "value": container("proxy", {"requests": {"cpu": "100m"}})}
    manifests = [_patched(driver.numa.pod("proxy", 17, {GPU: 1}), proxy), resized(20, 4), resized(2, 10)]
    driver.wait_for_tokens()
    driver.create(Arrival("first", 12, {VF: 1}, []))
    found = {"first": {"outcome": driver.outcome("first")}}
    for manifest in (*manifests, *map(with_init_container, (1, 4, 8))):
        driver.wait_for_tokens()
        driver.submit(manifest)
        name = manifest["metadata"]["name"]
        found[name] = {"outcome": driver.outcome(name)}
        driver.delete(name)
    driver.clear()
    return found


def churn(driver: Driver, rounds: int, seed: int = 1) -> Snapshot:
    """Pods with and without devices arrive together and leave, while a pod with a GPU shrinks and grows."""
    numa, chance, live, amounts = driver.numa, random.Random(seed), [], set()
    kubelet = numa.node.run("cat", "/run/kubelet.pid").strip()
    driver.wait_for_tokens()
    driver.submit(driver.running_pod("trainer", 12, {GPU: 1}))
    driver.wait_until_started("trainer")
    driver.create(Arrival("filler", 14, {}, []))
    for number in range(rounds):
        if number == 0 or chance.random() < 0.2:
            driver.resize("trainer", chance.choice(["500m", "2", "4", "4", "6", "12"]) if number else "4")
        devices = [{}, {GPU: 1}, *chance.sample([{}, {VF: 1}], chance.randint(0, 1))]
        burst = [Arrival(f"churn-{number}-{i}", chance.randint(1, 4), each, []) for i, each in enumerate(devices)]
        for each in burst:
            driver.create(each)
        live += [each.name for each in burst]
        driver.outcome(burst[1].name)
        amounts.add(json.dumps(numa.healthy_devices(), sort_keys=True))
        chance.shuffle(live)
        kept = chance.randint(0, 1)
        driver.delete(*live[kept:], wait=False)
        del live[kept:]
    driver.clear()
    state = numa.node.run("sh", "-c", f"kill -0 {kubelet} && echo never exited", check=False).strip()
    return {"kubelet": {"state": state, "healthy devices": "constant" if len(amounts) == 1 else str(amounts)}}


def _patched(manifest, *operations):
    manifest["metadata"] |= {"labels": {"patch": "true"}, "annotations": {"patch": json.dumps(operations)}}
    return manifest

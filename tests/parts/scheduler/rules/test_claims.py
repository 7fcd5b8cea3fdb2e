"""The extender and `fit` with pods whose claimed devices only the agent knows. The nodes have 3 + 4 CPUs."""

import json
import random
from collections import Counter
from dataclasses import replace

import pytest

from pinfold.explain.display.explanation import explain_each
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.parts.scheduler.rules.forecast import AWAITS_CLAIMS
from pinfold.parts.scheduler.rules.pending import decode_pending_pod
from pinfold.pods.formats.workloads.pod_templates import decode_templates
from pinfold.tools.kubectl.rules.fit import FitVerdict
from tests.harness.claims import DRIVER
from tests.harness.snapshots import snapshot_of
from tests.occupancy.cluster.agents import NOW
from tests.parts.scheduler.rules.kubelets import Node, document, job
from tests.tools.kubectl.rules.fitting import fit_on_node, manifest, spec


class ClaimingNode(Node):
    def __init__(self):
        super().__init__()
        self.worker.devices = replace(self.worker.devices, claimable={DRIVER: (0b01, 0b10)})
        self.report()

    def document(self, pod, node_name=""):
        made = document(pod, node_name)
        if pod.uid in self.worker.devices.claims:
            made["spec"]["resourceClaims"] = [{"name": "own", "resourceClaimName": pod.uid}]
        return made

    def claim(self, pod, numa):
        claims = {**self.worker.devices.claims, pod.uid: PodClaims((ClaimedDevice(DRIVER, pod.uid, numa),))}
        self.worker.devices = replace(self.worker.devices, claims=claims)

    def show(self, pod, **options):
        self.placement.put_pod(self.document(pod, self.worker.name), NOW, **options)

    def reason(self, pod):
        return self.placement.check(decode_pending_pod(self.document(pod)), self.worker.name).reason


@pytest.mark.long(light=True)
def test_no_pod_that_the_extender_binds_is_unplaced_however_late_the_reports_are():
    reasons = Counter()
    for seed in range(8):
        chance, node = random.Random(seed), ClaimingNode()
        for number in range(8):
            pod = job(f"p{number}", chance.randint(1, 4))
            if chance.random() < 0.5:
                node.claim(pod, chance.randrange(2))
            reasons[reason := node.reason(pod)] += 1
            if not reason:
                node.bind(pod)
                node.reconcile()
                assert node.is_placed(pod.uid), (seed, number)
            if chance.random() < 0.4:
                node.report()
            if node.pods and chance.random() < 0.3:
                node.end(chance.choice(sorted(node.pods)))
                node.reconcile()
    assert min(reasons[""], reasons[AWAITS_CLAIMS]) > 3


def test_the_extender_does_not_count_on_room_that_an_unreported_claim_has_taken():
    node = ClaimingNode()
    node.claim(claiming := job("claiming", 2), 0)
    for pod in (claiming, job("second", 3), job("third", 2)):  # all three fit if the first is on NUMA node 1
        if not node.reason(pod):
            node.bind(pod)
            node.reconcile()
            assert node.is_placed(pod.uid)
    node.report()
    assert node.reason(job("new", 4)) == ""


def test_the_extender_does_not_guess_where_a_waiting_resize_grows_beside_claimed_devices():
    node = ClaimingNode()
    node.claim(claiming := job("claiming", 2), 1)
    node.run(claiming, job("neighbor", 2))
    node.resize(job("claiming", 4))
    node.reconcile()
    node.report()
    assert node.reason(job("new", 1)) == ""
    node.end("neighbor")
    assert node.reason(job("new", 1)) == AWAITS_CLAIMS


def test_the_extender_knows_that_pods_leave_room_beside_claimable_devices():
    node = ClaimingNode()
    node.bind(job("unreported", 3))
    assert (bool(node.reason(job("new", 4))), node.reason(job("new", 3))) == (True, "")


def test_fit_and_explain_say_that_they_cannot_foresee_the_devices():
    worker = ClaimingNode().worker
    claiming = spec(resourceClaims=[{"name": "gpu", "resourceClaimTemplateName": "gpu"}])
    assert "claimed devices cannot be foreseen" in repr(fit_on_node(worker, claiming))
    templates = decode_templates(json.dumps(manifest("Deployment", claiming)).encode(), "web.yaml").templates
    (found,) = explain_each(
        snapshot_of(worker.managers, worker.capacity, worker.state, devices=worker.devices), templates
    )
    assert "claimed devices (DRA) cannot be foreseen" in found.text


def test_fit_does_not_reject_an_extended_resource_that_a_driver_may_provide():
    pod = spec(limits={"example.com/accelerator": "1"})
    assert fit_on_node(Node().worker, pod).fits is FitVerdict.NO
    found = fit_on_node(ClaimingNode().worker, pod)
    assert (found.fits, DRIVER in found.reason) == (FitVerdict.UNKNOWN, True)

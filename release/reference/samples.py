"""A small node and a small cluster, built with the real decision code, from which the samples are generated."""

from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import build_local_rules
from pinfold.enforcement.rules.verification import ContainerVerdict, EnforcementStatus, NodeVerification
from pinfold.model.state import Epoch, State
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.values import Occupancy
from pinfold.parts.queues.accountant.object_files import read_objects
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.parts.queues.accounting.node_report import report_of_occupancy
from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.policies.grants import fresh
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.status.node_view import NodeView
from release.reference import ROOT

NOW_SECONDS = 1_767_225_600.0  # 2026-01-01
NODE = "worker-1"

_CONFIG = {
    "cpuManagerPolicy": "static",
    "reservedSystemCPUs": "0",
    "topologyManagerPolicy": "single-numa-node",
    "memoryManagerPolicy": "Static",
    "kubeReserved": {"memory": "924Mi"},
    "reservedMemory": [{"numaNode": 0, "limits": {"memory": "1Gi"}}],
}
_PODS = """\
apiVersion: v1
kind: Pod
metadata:
  name: db
  namespace: shop
  uid: 6f1c2b0e-8d3a-4c57-9b1e-2a7d5e40c913
  labels: {kai.scheduler/queue: team-a}
  annotations: {pod-group-name: db}
spec:
  schedulerName: kai-scheduler
  nodeName: worker-1
  containers:
    - {name: main, image: postgres, resources: {requests: {cpu: "2", memory: 4Gi}, limits: {cpu: "2", memory: 4Gi}}}
status: {phase: Running}
"""
_OBJECTS = """\
apiVersion: scheduling.run.ai/v2
kind: Queue
metadata: {name: team-a}
spec:
  resources:
    cpu: {quota: 4000, limit: 6000, overQuotaWeight: 1}
    memory: {quota: -1, limit: -1, overQuotaWeight: 1}
    gpu: {quota: -1, limit: -1, overQuotaWeight: 1}
---
apiVersion: scheduling.run.ai/v2alpha2
kind: PodGroup
metadata: {name: db, namespace: shop}
spec: {queue: team-a, minMember: 1}
"""


def node_view() -> NodeView:
    """Return a two-socket node that has admitted one Guaranteed pod."""
    rules = build_local_rules(Config.model_validate(_CONFIG), ROOT / "fixtures/sysfs/two-socket-smt")
    epoch = Epoch(int(NOW_SECONDS * 1000), "5e2d7a91c04b38f6")
    empty = State(epoch, 0, "0b6f3c1d-52e4-4a89-a7c0-91d8e2f4b635", rules.policy, fresh(rules.managers))
    pods = [DesiredPod(each.pod) for each in decode_manifests(_PODS.encode(), "sample").pods]
    state = decide(rules.managers, rules.node, empty, Observation(pods, now_seconds=NOW_SECONDS), {}).state
    verification = NodeVerification({uid: {"main": ContainerVerdict(EnforcementStatus.APPLIED)} for uid in state.pods})
    return NodeView(state=state, managers=rules.managers, capacity=rules.node, verification=verification)


def node_report() -> Occupancy:
    """Return the occupancy report of the sample node."""
    return node_view().build_report(OccupancyMaker(NodeIdentity(NODE)), NOW_SECONDS)


def accountant() -> AccountantService:
    """Return an accountant with one queue, which has received the sample node's report."""
    service = AccountantService(AccountantOptions(ledger=LedgerOptions(), settle_seconds=0), lambda: NOW_SECONDS)
    service.apply_object_changes(decode_objects(read_objects(f"{_OBJECTS}---\n{_PODS}", "sample")))
    service.apply_node_report(report_of_occupancy(node_report()))
    return service

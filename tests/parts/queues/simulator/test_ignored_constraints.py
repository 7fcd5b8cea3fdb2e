"""The simulation reports the constraints that it does not check."""

import pytest

from pinfold.parts.queues.accountant.grpc import message_from_json
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.proto import queues_v1_pb2
from tests.parts.queues.accountant.clusters import Clock
from tests.parts.queues.manifests import QUEUE, Document, answer, node, pod, queue, run, template, workload

CLUSTER = [node("n1"), queue("team", 8, 16)]
REQUIRED, PREFERRED = (f"{each}DuringSchedulingIgnoredDuringExecution" for each in ("required", "preferred"))
TERMS = [{"topologyKey": "rack"}]
CLAIMS: Document = {"resourceClaims": [{"name": "gpus", "resourceClaimName": "gpus"}]}
VOLUME: Document = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
BY_NAME = {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n2"]}]}]}


def ignored(documents: list[Document], *command: str) -> dict[str, list[str]]:
    return {each["constraint"]: each["jobs"] for each in answer(documents, *command)[1]["ignoredConstraints"]}


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("spec", "constraint"),
    [
        (CLAIMS, "RESOURCE_CLAIMS"),
        ({"affinity": {"podAffinity": {REQUIRED: TERMS}}}, "POD_AFFINITY"),
        ({"affinity": {"podAntiAffinity": {REQUIRED: TERMS}}}, "POD_ANTI_AFFINITY"),
        ({"affinity": {"podAntiAffinity": {PREFERRED: [{"weight": 1}]}}}, "PREFERRED_AFFINITY"),
        ({"affinity": {"nodeAffinity": {REQUIRED: BY_NAME}}}, "NODE_FIELDS"),
        ({"topologySpreadConstraints": TERMS}, "TOPOLOGY_SPREAD"),
        (VOLUME, "VOLUMES"),
        ({"volumes": [{"name": "data", "ephemeral": {}}]}, "VOLUMES"),
        ({"containers": [{"name": "main", "ports": [{"containerPort": 80, "hostPort": 80}]}]}, "HOST_PORTS"),
        ({"hostNetwork": True, "containers": [{"name": "main", "ports": [{"containerPort": 80}]}]}, "HOST_PORTS"),
        ({"volumes": [{"name": "settings", "configMap": {"name": "settings"}}]}, "CONFIG_MAPS"),
        ({"containers": [{"name": "main", "envFrom": [{"configMapRef": {"name": "settings"}}]}]}, "CONFIG_MAPS"),
        ({"runtimeClassName": "kata"}, "RUNTIME_CLASS"),
    ],
)
def test_text_and_json_output_name_each_ignored_constraint(spec: Document, constraint: str) -> None:
    of = template(**spec)
    for manifest in (pod("w", of), workload("Job", of)):
        for command in (("reclaim", "--job", "w"), ("simulate",)):
            status, output = answer([*CLUSTER, manifest], *command)
            (entry,) = output["ignoredConstraints"]
            assert (status, entry["constraint"], entry["jobs"]) == (0, constraint, ["default/w"])
            assert f"not checked: {entry['message']}\n" in run([*CLUSTER, manifest], *command).stdout


def test_pod_without_constraints_produces_no_warning() -> None:
    volumes = [
        {"name": "scratch", "emptyDir": {}},
        {"name": "token", "projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]}},
        {"name": "settings", "configMap": {"name": "settings", "optional": True}},
    ]
    containers = [{"name": "main", "ports": [{"containerPort": 80}]}]
    assert ignored([*CLUSTER, pod("w", template(volumes=volumes, containers=containers))], "simulate") == {}


def test_output_mentions_resource_claims_of_pod_without_requests() -> None:
    documents = [*CLUSTER, pod("w", template(0, **CLAIMS))]
    first, *_, last = run(documents, "reclaim", "--job", "w").stdout.splitlines()
    assert "requests nothing besides its resource claims" in first
    assert last == "decision: the job fits without evictions; on n1; not checked: resource claims"
    assert "note: 1 pod has resource claims, whose devices are not" in run(documents, "status").stdout


def test_stateful_set_volume_claim_templates_are_reported_as_volumes() -> None:
    manifest = workload("StatefulSet", volumeClaimTemplates=[{"metadata": {"name": "data"}}])
    assert ignored([*CLUSTER, manifest], "simulate") == {"VOLUMES": ["default/w"]}


@pytest.mark.parametrize(("gpus", "volumes"), [(1, {}), (8, {"VOLUMES": ["default/old"]})])
def test_volume_warning_includes_running_pod_only_if_evicted_or_moved(gpus: int, volumes: Document) -> None:
    running = pod("old", template(4, {QUEUE: "other"}, nodeName="n1", **VOLUME, **CLAIMS))
    documents = [*CLUSTER, queue("other"), running, pod("w", template(gpus))]
    for command in (("reclaim", "--job", "w"), ("simulate",)):
        assert ignored(documents, *command) == {"RESOURCE_CLAIMS": ["default/old"], **volumes}


@pytest.mark.parametrize(("label", "is_reported"), [("true", True), ("false", False)])
@pytest.mark.parametrize("place", [{"nodeName": "n1"}, {}], ids=["running", "pending"])
def test_background_pod_is_reported(place: Document, label: str, is_reported: bool) -> None:
    check = pod("check", template(1, {QUEUE: "team", "kai.scheduler/background": label}, **place))
    documents = [*CLUSTER, check, pod("w", template(8))]
    for command in (("reclaim", "--job", "w"), ("simulate",)):
        assert ignored(documents, *command) == ({"BACKGROUND_PODS": ["default/check"]} if is_reported else {})
        assert ("not checked: background pods of default/check" in run(documents, *command).stdout) is is_reported


def test_total_flag_causes_node_selectors_to_be_ignored() -> None:
    documents = [*CLUSTER, pod("w", template(nodeSelector={"rack": "a"}))]
    assert ignored(documents, "simulate") == {}
    assert ignored(documents, "simulate", "--total", "gpu=8") == {"NODE_PLACEMENT": ["default/w"]}


@pytest.mark.parametrize("kind", ["LimitRange", "ResourceQuota"])
def test_namespace_policies_are_reported_as_not_applied(kind: str) -> None:
    policy = {"apiVersion": "v1", "kind": kind, "metadata": {"name": "small"}}
    assert f"note: {kind} small is ignored" in run([*CLUSTER, policy, pod("w")], "simulate").stderr


def test_json_lists_ignored_settings() -> None:
    shard = {"apiVersion": "kai.scheduler/v1", "kind": "SchedulingShard", "metadata": {"name": "default"}}
    documents = [*CLUSTER, pod("w"), {**shard, "spec": {"plugins": {"numa": {"enabled": True}}}}]
    for command in (("reclaim", "--job", "w"), ("simulate",)):
        (entry,) = answer(documents, *command)[1]["ignoredConstraints"]
        assert (entry["constraint"], entry["jobs"]) == ("SETTINGS", [])
        assert entry["message"].startswith("scheduler settings plugins.numa:")


def test_accountant_grpc_responses_list_ignored_constraints() -> None:
    stored = {
        **pod("w", template(runtimeClassName="kata", **VOLUME), uid="u1", namespace="ml"),
        "status": {"phase": "Pending"},
    }
    service = AccountantService(AccountantOptions(), Clock())
    service.apply_object_changes(decode_objects([*CLUSTER, stored]))
    queries = QueueQueries(service)
    reclaim = message_from_json(queries.find_reclaim_victims({"job": "ml/w"}).encoded(), queues_v1_pb2.ReclaimResponse)
    simulation = message_from_json(queries.simulate_scheduling({}).encoded(), queues_v1_pb2.SimulateResponse)
    for found in (reclaim.ignored_constraints, simulation.ignored_constraints):
        assert [(each.constraint, list(each.jobs)) for each in found] == [("VOLUMES", ["ml/w"])]


@pytest.mark.parametrize(
    ("key", "uid", "status"),
    [
        ("consolidationMinRuntime", "u", 0),
        ("consolidationMinRuntime", "", 0),
        ("somethingNew", "u", 0),
        ("somethingNew", "", 2),
        ("parentQeue", "u", 2),
    ],
)
def test_field_of_a_newer_queue_changes_no_exit_status(key: str, uid: str, status: int) -> None:
    newer = queue("team", 8, **{key: "1m"})
    newer["metadata"]["uid"] = uid
    for command in (("status",), ("reclaim", "--job", "w"), ("simulate",)):
        result = run([node("n1"), newer, pod("w")], *command)
        assert (result.return_value, key in result.output) == (status, True)

"""The queue manifests agree with each other and with the code. tests/e2e applies them to an API server."""

from itertools import product
from pathlib import Path
from typing import Any

import yaml

from pinfold.config.schema import Config
from pinfold.parts.queues.accountant.kind_watch import KINDS
from pinfold.parts.queues.accountant.webhook import PATH
from pinfold.parts.queues.accounting.permissions import ACTIONS, API_GROUP, Permission
from pinfold.parts.queues.formats.access_review import ACCESS_REVIEWS, TOKEN_REVIEWS
from pinfold.parts.queues.formats.lease import API

EXAMPLES = Path(__file__).resolve().parents[3] / "examples" / "kubernetes"
QUEUES = EXAMPLES / "queues.yaml"
WEBHOOK = EXAMPLES / "queues-webhook.yaml"


def documents(path: Path) -> list[dict[str, Any]]:
    return list(yaml.load_all(path.read_text(), Loader=yaml.CSafeLoader))


def of_kind(kind: str) -> Any:
    return next(each for each in documents(QUEUES) + documents(WEBHOOK) if each["kind"] == kind)


def test_embedded_configuration_loads() -> None:
    text = of_kind("ConfigMap")["data"]["config.yaml"]
    section = Config.model_validate(yaml.safe_load(text)).queues
    ports = {each["name"]: each["containerPort"] for each in container()["ports"]}
    assert ports == {"webhook": section.webhook.port, "api": section.api.port, "grpc": section.grpc.port}
    assert {each["targetPort"] for each in of_kind("Service")["spec"]["ports"]} == set(ports)
    assert section.ledger
    assert (section.lease is not None) == (of_kind("Deployment")["spec"]["replicas"] > 1), "one replica answers"


def container() -> Any:
    return of_kind("Deployment")["spec"]["template"]["spec"]["containers"][0]


def test_every_file_referenced_by_the_configuration_is_mounted() -> None:
    section = yaml.safe_load(of_kind("ConfigMap")["data"]["config.yaml"])["queues"]
    mounted = [each["mountPath"] for each in container()["volumeMounts"]]
    named = [
        section["stateDirectory"],
        *(section[part][key] for part in ("webhook", "api", "grpc") for key in ("certificate", "key")),
    ]
    for path in [
        *named,
        *(section["lease"]["forward"][key] for key in ("caFile", "tokenFile")),
        container()["args"][-1],
    ]:
        assert any(path == each or path.startswith(f"{each}/") for each in mounted), path
    volumes = {each["name"] for each in of_kind("Deployment")["spec"]["template"]["spec"]["volumes"]}
    assert volumes == {each["name"] for each in container()["volumeMounts"]}


def test_cluster_role_grants_only_the_required_permissions() -> None:
    rules = of_kind("ClusterRole")["rules"]
    granted = {each for rule in rules for each in product(rule["apiGroups"], rule["resources"], rule["verbs"])}
    watched = {(kind.api_version.rpartition("/")[0], kind.path.rpartition("/")[2]) for kind in KINDS}
    reviews = {(path.split("/")[2], path.split("/")[4], "create") for path in (TOKEN_REVIEWS, ACCESS_REVIEWS)}
    expected = {(*each, verb) for each in watched for verb in ("list", "watch")} | reviews
    assert {each for each in granted if each[0] != API_GROUP} == expected
    forwarded = (ACTIONS[each] for each in Permission if each not in (Permission.METRICS, Permission.REPORT_OWN_NODE))
    assert {(each.group, each.resource, each.verb) for each in forwarded} <= granted


def test_service_account_can_read_and_renew_only_its_own_lease() -> None:
    lease = Config.model_validate(yaml.safe_load(of_kind("ConfigMap")["data"]["config.yaml"])).queues.lease
    assert lease is not None
    role, binding, namespace = of_kind("Role"), of_kind("RoleBinding"), of_kind("Deployment")["metadata"]["namespace"]
    assert {each["metadata"]["namespace"] for each in (role, binding)} == {lease.namespace or namespace}
    assert binding["roleRef"]["name"] == role["metadata"]["name"]
    account = of_kind("Deployment")["spec"]["template"]["spec"]["serviceAccountName"]
    assert [(each["name"], each["namespace"]) for each in binding["subjects"]] == [(account, namespace)]
    assert all(
        (each["apiGroups"], each["resources"]) == ([API.partition("/")[0]], ["leases"]) for each in role["rules"]
    )
    verbs = {verb: each.get("resourceNames") for each in role["rules"] for verb in each["verbs"]}
    assert verbs == {"get": [lease.name], "update": [lease.name], "create": None}


def test_webhook_configuration_matches_service_and_path() -> None:
    hook = of_kind("ValidatingWebhookConfiguration")["webhooks"][0]
    service, target = of_kind("Service"), hook["clientConfig"]["service"]
    assert (target["name"], target["namespace"]) == (service["metadata"]["name"], service["metadata"]["namespace"])
    assert target["path"] == PATH
    assert target["port"] in [each["port"] for each in service["spec"]["ports"]]
    labels = of_kind("Deployment")["spec"]["template"]["metadata"]["labels"]
    assert service["spec"]["selector"].items() <= labels.items()
    assert hook["rules"] == [
        {
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "operations": ["UPDATE"],
            "resources": ["pods/resize"],
            "scope": "Namespaced",
        }
    ]
    assert 1 <= hook["timeoutSeconds"] <= 30
    assert hook["sideEffects"] in ("None", "NoneOnDryRun")
    assert hook["failurePolicy"] in ("Ignore", "Fail")


def test_kubevirt_policy_keeps_the_labels_of_old_and_new_releases() -> None:
    (mutation,) = documents(EXAMPLES / "kubevirt.yaml")[0]["spec"]["mutations"]
    for path in ('"/metadata/labels/cpumanager"', 'jsonpatch.escapeKey("kubevirt.io/cpumanager")'):
        assert f'{path}, value: "true"' in mutation["jsonPatch"]["expression"]

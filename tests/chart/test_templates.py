"""Tests of the objects that Helm renders for different values."""

import base64
import json
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml

from pinfold.config.kubelet.distributions import DISTRIBUTIONS
from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import build_local_rules
from pinfold.isolation.settings import HOST_MOUNTS
from pinfold.reconcile.startup_taint import STARTUP_TAINT
from pinfold.reconcile.tokens.token_requests import ADDED_ANNOTATION, NAMESPACE_LABEL, POLICY_NAME
from pinfold.startup.kubelet_devices import upstream_socket
from release.chart import CHART, ROOT, WITH_ACCOUNTANT
from tests.chart.helm import helm_with_cluster, objects_by_name
from tests.chart.rendering import config, host_path, pod, rendered
from tests.e2e import packages

__all__ = ["rendered"]  # a fixture

pytestmark = pytest.mark.real


def granted_permissions(objects):
    rules = objects["ClusterRole/pinfold"]["rules"]
    return {f"{verb} {resource}" for rule in rules for resource in rule["resources"] for verb in rule["verbs"]}


def test_helm_lint_passes():
    command = [packages.helm() / "helm", "lint", "--strict", "--kube-version=1.34.0", CHART]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_default_values_are_valid_on_every_fixture_machine(rendered):
    defaults = config(rendered({}))
    machines = [path.parent for path in (ROOT / "fixtures/sysfs").glob("*/sys")]
    assert len(machines) > 1
    assert {len(build_local_rules(defaults, each).managers.cpu.reserved) for each in machines} == {1}
    assert defaults.enforcement.nri is not None
    assert defaults.reports.kubernetes.events


@pytest.mark.parametrize(
    ("preset", "socket", "kubelet"),
    [
        ("crio", "/run/crio/crio.sock", "/var/lib/kubelet"),
        ("k3s", None, "/var/lib/kubelet"),
        ("rke2", None, "/var/lib/kubelet"),
        ("k0s", None, "/var/lib/k0s/kubelet"),
        ("microk8s", None, "/var/snap/microk8s/common/var/lib/kubelet"),
    ],
)
def test_distribution_preset_sets_host_paths_in_agent_and_cleanup_pods(rendered, preset, socket, kubelet):
    socket = socket or next(each.runtime for each in DISTRIBUTIONS if each.name.lower() == preset)
    objects = rendered({"distribution": preset})
    for template in (pod(objects), pod(objects, "pinfold-cleanup")):
        found = Config.model_validate(yaml.safe_load(template["metadata"]["annotations"]["pinfold.dev/config"]))
        assert host_path(template, found.enforcement.runtimeEndpoint) == socket
        assert host_path(template, f"{found.node.kubeletRoot}/pod-resources") == f"{kubelet}/pod-resources"


def test_node_pools_select_disjoint_nodes_and_inherit_unset_values(rendered):
    own = {"reservedSystemCPUs": "0,64", "enforcement": {"nri": None}}
    own["reports"] = {"kubernetes": {"events": False}}
    pools = {"large": {"labelValues": ["m.metal", "c.metal"], "config": own}, "edge": {"distribution": "k3s"}}
    objects = rendered({"poolLabel": "type", "pools": pools})

    def nodes(name):
        affinity = pod(objects, name)["spec"]["affinity"]["nodeAffinity"]
        (term,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
        return [(each["key"], each["operator"], set(each["values"])) for each in term["matchExpressions"]]

    for base in ("pinfold", "pinfold-cleanup"):
        assert nodes(base) == [("type", "NotIn", {"m.metal", "c.metal", "edge"})]
        assert nodes(f"{base}-pool-large") == [("type", "In", {"m.metal", "c.metal"})]
        assert nodes(f"{base}-pool-edge") == [("type", "In", {"edge"})]
    large = config(objects, "pinfold-pool-large")
    assert (large.reservedSystemCPUs, large.cpuManagerPolicy) == ("0,64", "static")
    assert (large.enforcement.nri, large.reports.kubernetes.events) == (None, False)
    assert config(objects) == config(rendered({}))
    assert config(objects, "pinfold-pool-edge").enforcement.runtimeEndpoint.startswith("/run/k3s/")


def test_config_change_rolls_out_only_the_affected_node_pool(rendered):
    before, after = (
        rendered({"pools": {"a": {"config": {"topologyManagerPolicy": name}}}}) for name in ("none", "restricted")
    )
    assert pod(before) == pod(after)
    assert pod(before, "pinfold-pool-a") != pod(after, "pinfold-pool-a")


def test_numeric_helm_values_are_converted_to_strings(rendered):
    found = config(rendered({}, "--set=config.reservedSystemCPUs=0,config.kubeReserved.cpu=2"))
    assert (found.reservedSystemCPUs, found.kubeReserved) == ("0", {"cpu": "2"})
    found = config(rendered({"config": {"kubeReserved": {"cpu": 0.5, "memory": 1073741824}}}))
    assert found.kubeReserved == {"cpu": "0.5", "memory": "1073741824"}


def test_agent_is_a_member_of_the_numeric_groups_of_its_sockets(rendered):
    clients = {"a": {"socket": "/run/pinfold/a/a.sock", "group": 1000650000}, "b": {"socket": "/run/pinfold/b/b.sock"}}
    values = {"config": {"podResources": {"group": "2000", "clients": clients}}}
    objects = rendered(values, "--set=config.nodeService.group=2000")
    assert pod(objects)["spec"]["securityContext"] == {"supplementalGroups": [2000, 1000650000]}
    assert config(objects).podResources.clients["a"].group == 1000650000


def test_null_value_removes_a_default_setting(rendered):
    objects = rendered(
        {"nodeSelector": None, "config": {"reports": None, "metrics": None, "sources": {"kubelet": None}}}
    )
    assert pod(objects)["spec"]["nodeSelector"] == {"kubernetes.io/os": "linux"}
    assert "ports" not in pod(objects)["spec"]["containers"][0]
    for_claims = {"get resourceclaims", "list resourceslices", "watch resourceslices"}
    assert granted_permissions(objects) == {"get nodes", "list pods", "watch pods", *for_claims}


def test_status_reporting_requires_noderesourcetopology_reporting(rendered):
    assert config(rendered({})).reports.kubernetes.status
    without = rendered({"config": {"reports": {"kubernetes": {"nodeResourceTopology": False}}}})
    assert not config(without).reports.kubernetes.status


def test_eviction_permission_is_granted_only_if_a_node_pool_enables_eviction(rendered):
    evicting = rendered({"pools": {"a": {"config": {"enforcement": {"eviction": {}}}}}})
    controllers = "deployments", "replicasets", "statefulsets", "replicationcontrollers"
    needed = {"create pods/eviction", *(f"get {each}" for each in controllers)}
    assert granted_permissions(evicting) - granted_permissions(rendered({})) == needed
    alone = {"sources": {"apiserver": None}, "reports": {"kubernetes": None}, "enforcement": {"eviction": {}}}
    plain = yaml.safe_load_all((ROOT / "examples/kubernetes/rbac-eviction.yaml").read_text())
    for objects in rendered({"config": alone}), {"ClusterRole/pinfold": next(plain)}:
        assert granted_permissions(objects) >= {"list pods", *needed}


def test_policies_precede_the_permissions_and_do_not_depend_on_the_features(rendered):
    default = rendered({})
    full = rendered({"devicePlugin": {"enabled": True}, "config": {"enforcement": {"eviction": {}}}})
    for kind in ("ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"):
        for name in (f"{kind}/pinfold-own-node", f"{kind}/pinfold-own-node-evictions"):
            assert default[name] == full[name]
            assert full[name]["metadata"]["annotations"] == {"argocd.argoproj.io/sync-wave": "-1"}
            assert list(full).index(name) < list(full).index("ClusterRole/pinfold")
        assert full[f"{kind}/pinfold-cleanup-own-node"]["metadata"]["annotations"]["helm.sh/hook-weight"] == "-1"


def test_values_for_an_autoscaler_add_spreading_and_eviction_to_the_defaults_and_to_two_sockets(rendered):
    two_sockets = yaml.safe_load((CHART / "values-two-sockets.yaml").read_text())
    for values in {}, two_sockets:
        before = config(rendered(values))
        after = config(rendered(values, f"--values={CHART}/values-autoscaler.yaml"))
        assert (before.enforcement.eviction, after.enforcement.eviction.resizes) == (None, "always")
        assert after.topologyManagerPolicyOptions == {"numa-allocation-strategy": "least-allocated"}
        others = {"topologyManagerPolicyOptions": True, "enforcement": {"eviction"}}
        assert after.model_dump(exclude=others) == before.model_dump(exclude=others)
        assert build_local_rules(after, ROOT / "fixtures/sysfs/two-socket-smt").managers.aligned


@pytest.mark.parametrize("tolerations", [None, [], [{"key": "dedicated", "operator": "Exists"}]], ids=str)
def test_agent_and_cleanup_tolerate_the_startup_taint_whatever_the_values_say(rendered, tolerations):
    objects = rendered({"tolerations": tolerations, "pools": {"a": {}}})
    for name in ("pinfold", "pinfold-pool-a", "pinfold-cleanup"):
        found = pod(objects, name)["spec"]["tolerations"]
        assert found == [*(tolerations or ()), {"key": STARTUP_TAINT, "operator": "Exists"}]
    assert found[-1] in objects["Pod/pinfold-cleanup"]["spec"]["tolerations"]


def test_invalid_agent_config_does_not_affect_the_cleanup_pod(rendered):
    wrong = rendered({"config": {"reservedSystemCPUs": "9999", "enforcement": {"nri": None}}})
    assert pod(wrong, "pinfold-cleanup") == pod(rendered({}), "pinfold-cleanup")


def test_custom_namespace_is_used_in_all_objects(rendered):
    monitoring = {name: {"enabled": True} for name in ("podMonitor", "prometheusRule", "dashboard")}
    objects = rendered({"monitoring": monitoring}, "--namespace=other", *WITH_ACCOUNTANT)
    assert [name for name, each in objects.items() if "kube-system" in json.dumps(each)] == [
        "NetworkPolicy/pinfold-queues"
    ]
    assert "system:serviceaccount:other:pinfold" in json.dumps(objects["ValidatingAdmissionPolicy/pinfold-own-node"])


def test_the_monitoring_objects_have_the_documented_rules_and_dashboard(rendered):
    objects = rendered({"monitoring": {"prometheusRule": {"enabled": True}, "dashboard": {"enabled": True}}})
    folder = ROOT / "docs/monitoring"
    assert objects["PrometheusRule/pinfold"]["spec"] == yaml.safe_load((folder / "alerts.yaml").read_text())
    assert objects["ConfigMap/pinfold-dashboard"]["data"] == {"pinfold.json": (folder / "dashboard.json").read_text()}


def test_webhook_and_agents_trust_the_generated_ca(rendered, tmp_path):
    objects = rendered({}, *WITH_ACCOUNTANT)
    secret = {
        key: base64.b64decode(text).decode() for key, text in objects["Secret/pinfold-queues-tls"]["data"].items()
    }
    (webhook,) = objects["ValidatingWebhookConfiguration/pinfold-queues"]["webhooks"]
    assert base64.b64decode(webhook["clientConfig"]["caBundle"]).decode() == secret["ca.crt"]
    assert objects["ConfigMap/pinfold-queues-ca"]["data"] == {"ca.crt": secret["ca.crt"]}
    (tmp_path / "ca.crt").write_text(secret["ca.crt"])
    host = urlsplit(config(objects).reports.accountant.url).hostname
    verify = ["openssl", "verify", "-CAfile", tmp_path / "ca.crt", "-verify_hostname", host]
    assert subprocess.check_output(verify, input=secret["tls.crt"], text=True) == "stdin: OK\n"


@pytest.mark.parametrize("issuer", [{}, {"kind": "ClusterIssuer", "name": "own"}])
def test_cert_manager_issues_separate_secrets_for_server_and_agents(rendered, issuer):
    objects = rendered({"accountant": {"certManager": {"enabled": True, "issuerRef": issuer}}}, *WITH_ACCOUNTANT)
    issued = {each["spec"]["secretName"]: each for each in objects.values() if each["kind"] == "Certificate"}
    server, (volume,) = (
        issued["pinfold-queues-tls"],
        (v for v in pod(objects)["spec"]["volumes"] if v["name"] == "queues"),
    )
    of_agents = issued[volume["projected"]["sources"][1]["secret"]["name"]]
    assert of_agents["spec"]["issuerRef"] == server["spec"]["issuerRef"] == (issuer or {"name": "pinfold-queues"})
    assert of_agents["spec"]["dnsNames"] != server["spec"]["dnsNames"] == ["pinfold-queues.kube-system.svc"]
    assert ("Issuer/pinfold-queues" in objects) != bool(issuer)
    webhook = objects["ValidatingWebhookConfiguration/pinfold-queues"]
    assert webhook["metadata"]["annotations"] == {
        "cert-manager.io/inject-ca-from": f"kube-system/{server['metadata']['name']}"
    }
    assert "caBundle" not in webhook["webhooks"][0]["clientConfig"]
    assert "Secret/pinfold-queues-tls" not in objects


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"nodeSelectr": {}}, "nodeSelectr"),
        ({"distribution": "k4s"}, "distribution"),
        ({"config": {"cpuManagerPolicy": "Static"}}, "cpuManagerPolicy"),
        ({"pools": {"a": {"config": {"enforcement": {"unplace": "wait"}}}}}, "unplace"),
        ({"pools": {"a": {}, "b": {"labelValues": ["a"]}}}, "one pool only"),
        ({"accountant": {"enabled": True}}, "accountant.networkPolicy.webhookCallers"),
        ({"rollout": {"maxUnavailable": 0}}, "maxUnavailable"),
        ({"config": {"metrics": {"port": 0}}, "monitoring": {"podMonitor": {"enabled": True}}}, "config.metrics.port"),
    ],
)
def test_validation_error_names_the_invalid_helm_value(rendered, values, message):
    with pytest.raises(subprocess.CalledProcessError) as failed:
        rendered(values)
    assert message in failed.value.stderr


HOST_FILES = ("/proc/irq/1", "/sys/devices/virtual/workqueue/cpumask", "/run/irqbalance")


def isolates_host(settings):
    return any(settings.enforcement.hostIsolation.model_dump().values())


def mounts_host(objects, name):
    found = [host_path(pod(objects, name), f"/{HOST_MOUNTS}{path}") for path in HOST_FILES]
    assert found in (list(HOST_FILES), [None] * len(HOST_FILES))
    return all(found)


@pytest.mark.parametrize("value", [True, {}, {"interrupts": False}, False], ids=str)
def test_host_files_are_mounted_only_in_node_pools_with_host_isolation(rendered, value):
    objects = rendered({"pools": {"quiet": {"config": {"enforcement": {"hostIsolation": value}}}}})
    assert [mounts_host(objects, name) for name in ("pinfold", "pinfold-cleanup")] == [False, False]
    assert [mounts_host(objects, f"{name}-pool-quiet") for name in ("pinfold", "pinfold-cleanup")] == [True, True]
    assert isolates_host(config(objects, "pinfold-pool-quiet")) == (value is not False)
    plain, quiet = (pod(objects, name)["spec"]["containers"][0] for name in ("pinfold", "pinfold-pool-quiet"))
    assert quiet["securityContext"] == plain["securityContext"]


@pytest.mark.parametrize("value", [True, {"services": True}], ids=str)
def test_a_pool_can_turn_host_isolation_off(rendered, value):
    pools = {"plain": {"config": {"enforcement": {"hostIsolation": False}}}}
    objects = rendered({"config": {"enforcement": {"hostIsolation": value}}, "pools": pools})
    assert isolates_host(config(objects))
    assert not isolates_host(config(objects, "pinfold-pool-plain"))


@pytest.mark.parametrize(("installed", "expected"), [("true", True), ("{}", True), ("false", False), ("null", False)])
def test_host_mounts_remain_for_one_revision_after_disabling_host_isolation(tmp_path, installed, expected):
    data = {"config.yaml": f"enforcement: {{hostIsolation: {installed}}}"}
    before = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "pinfold"}, "data": data}
    done = helm_with_cluster(tmp_path, [before], {}, "template")
    assert mounts_host(objects_by_name(done.stdout), "pinfold") == expected


@pytest.mark.parametrize("distribution", ["containerd", "k0s", "microk8s"])
def test_agent_can_read_the_kubelets_devices_below_any_root_directory(rendered, distribution):
    objects = rendered({"distribution": distribution})
    socket = upstream_socket(config(objects), Kubelet(Path(config(objects).node.kubeletRoot)))
    root = yaml.safe_load((CHART / "files/distributions.yaml").read_text())[distribution]["kubeletRoot"]
    assert config(objects).upstream is not None
    assert host_path(pod(objects), socket) == f"{root}/pod-resources/kubelet.sock"


def test_device_plugin_is_off_by_default_and_its_policy_needs_the_api(rendered):
    def policies(objects):
        return {each["apiVersion"] for name, each in objects.items() if name.startswith("MutatingAdmissionPolicy")}

    enabled, beta = {"devicePlugin": {"enabled": True}, "distribution": "k0s"}, "admissionregistration.k8s.io/v1beta1"
    flag = f"--api-versions={beta}/MutatingAdmissionPolicy"
    assert (config(rendered({}, flag)).devicePlugin, policies(rendered({}, flag))) == (None, set())
    assert (policies(rendered(enabled)), policies(rendered(enabled, flag))) == (set(), {beta})
    directory = config(objects := rendered(enabled)).devicePlugin.directory
    assert host_path(pod(objects), directory) == host_path(pod(rendered({})), directory) == directory
    assert directory == "/var/lib/kubelet/device-plugins"
    reads = {"get mutatingadmissionpolicies", "get mutatingadmissionpolicybindings", "list namespaces"}
    assert granted_permissions(objects) - granted_permissions(rendered({})) == {"patch nodes/status", *reads}
    (rule,) = (rule for rule in objects["ClusterRole/pinfold"]["rules"] if "resourceNames" in rule)
    assert rule["resourceNames"] == [POLICY_NAME]
    installed = rendered(enabled, flag)
    assert ADDED_ANNOTATION in str(installed[f"MutatingAdmissionPolicy/{POLICY_NAME}"])
    match = installed[f"MutatingAdmissionPolicyBinding/{POLICY_NAME}"]["spec"]["matchResources"]
    assert match == {"namespaceSelector": {"matchLabels": {NAMESPACE_LABEL: "true"}}}


def test_device_plugin_runs_only_in_its_pools_without_privileges_and_ignores_the_configuration(rendered):
    def plugins(**config):
        objects = rendered({"pools": {"gpu": {"config": {"devicePlugin": {"directory": "/plugins"}, **config}}}})
        return {name: found for name, found in objects.items() if "device-plugin" in name}

    ((name, daemonset),) = plugins().items()
    assert (name, plugins(topologyManagerPolicy="restricted")[name]) == (
        "DaemonSet/pinfold-device-plugin-pool-gpu",
        daemonset,
    )
    assert daemonset["spec"]["updateStrategy"]["rollingUpdate"] == {"maxUnavailable": 0, "maxSurge": 1}
    spec = daemonset["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    assert [volume["hostPath"]["path"] for volume in spec["volumes"]] == ["/plugins"]
    assert "--directory=/plugins" in container["args"]
    assert (spec["automountServiceAccountToken"], "hostPID" in spec) == (False, False)
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_device_plugin_is_not_privileged_together_with_the_agent(rendered):
    privileges = {"privileged": True, "allowPrivilegeEscalation": True}
    objects = rendered({"devicePlugin": {"enabled": True}, "securityContext": privileges})
    (container,) = objects["DaemonSet/pinfold-device-plugin"]["spec"]["template"]["spec"]["containers"]
    assert [container["securityContext"][key] for key in privileges] == [False, False]


SCHEDULER = {"scheduler": {"enabled": True}}


def test_scheduler_is_off_by_default_and_only_makes_the_agents_report_on_every_machine(rendered):
    reporting = {"config": {"reports": {"kubernetes": {"sparseNUMAIds": True}}}}
    default, enabled = rendered(reporting), rendered(SCHEDULER)
    assert "sparseNUMAIds" not in str(rendered({}))
    assert not [name for name in default if "scheduler" in name]
    assert {name: each for name, each in enabled.items() if "scheduler" not in name} == default


def scheduler_pod(objects):
    return objects["Deployment/pinfold-scheduler"]["spec"]["template"]["spec"]


@pytest.mark.parametrize(
    ("version", "tag"),
    [("v1.35.2-eks-1234", "v1.35.2"), ("1.34.3+k3s1", "v1.34.3"), ("1.34", "v1.34.0"), ("v1.34", "v1.34.0")],
)
def test_scheduler_image_follows_the_clusters_version_without_the_vendors_suffix(rendered, version, tag):
    (container,) = scheduler_pod(rendered(SCHEDULER, f"--kube-version={version}"))["containers"]
    assert container["image"].endswith(f"/kube-scheduler:{tag}")


def test_scheduler_gets_its_feature_gates(rendered):
    values = {"scheduler": {"enabled": True, "featureGates": {"B": False, "A": True}}}
    assert scheduler_pod(rendered(values))["containers"][0]["args"] == ["--feature-gates=A=true,B=false"]
    assert "args" not in scheduler_pod(rendered(SCHEDULER))["containers"][0]


def test_scheduler_is_stopped_if_its_extender_is_down(rendered):
    spec = scheduler_pod(rendered(SCHEDULER))
    assert spec["containers"][0]["livenessProbe"]["httpGet"] == spec["initContainers"][0]["livenessProbe"]["httpGet"]


def test_scheduler_keeps_the_users_choice_to_withhold_reports(rendered):
    withheld = {"config": {"reports": {"kubernetes": {"sparseNUMAIds": False}}}}
    assert rendered(SCHEDULER | withheld)["DaemonSet/pinfold"] == rendered({})["DaemonSet/pinfold"]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"scheduler": {"enabled": True, "namespacePolicy": True}}, "needs MutatingAdmissionPolicy"),
        ({"requiredPlugin": {"enabled": True}}, "requiredPlugin.enabled needs MutatingAdmissionPolicy"),
        ({**SCHEDULER, "config": {"reports": None}}, "set config.reports.kubernetes.status"),
        (
            {**SCHEDULER, "pools": {"a": {"config": {"reports": {"kubernetes": {"status": False}}}}}},
            "set pools.a.config",
        ),
    ],
)
def test_feature_that_could_not_work_is_rejected(rendered, values, message):
    with pytest.raises(subprocess.CalledProcessError) as failure:
        rendered(values)
    assert message in failure.value.stderr


def test_required_plugin_needs_nri_in_every_pool(rendered):
    values = {"requiredPlugin": {"enabled": True}, "pools": {"a": {}}}
    served = "--api-versions=admissionregistration.k8s.io/v1/MutatingAdmissionPolicy"
    objects = rendered(values, served)
    assert "MutatingAdmissionPolicyBinding/pinfold-required-plugin" in objects
    assert [config(objects, name).enforcement.nri.required for name in ("pinfold", "pinfold-pool-a")] == [True, True]
    with pytest.raises(subprocess.CalledProcessError) as failure:
        rendered(values | {"config": {"enforcement": {"nri": None}}}, served)
    assert "needs config.enforcement.nri" in failure.value.stderr

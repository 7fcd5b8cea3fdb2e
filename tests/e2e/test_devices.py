"""CPUs beside devices, with real kubelets that are shown two NUMA nodes. `benchmarks.cluster.bench_devices` runs more seeds."""

import json
import os
import time

import pytest

from benchmarks.cluster.bench_devices import compare
from tests import rotation
from tests.e2e import device_outages
from tests.e2e.cluster import AGENT, CHART, NODE
from tests.e2e.device_sequences import (
    KUBELET,
    POLICY,
    STATIC_KUBELET,
    Arrival,
    Driver,
    added_tokens,
    run_seeds,
    sequence,
    with_plugin,
)
from tests.e2e.device_twins import changed_pods, churn, preemption, priorities_and_webhook
from tests.e2e.gpu_sequences import GPUPod, read_gpu_pod
from tests.e2e.kubectl_plugin import listed
from tests.e2e.node import POLLING
from tests.e2e.numa_node import DAEMONSET, GPU, TOKENS, VF, numa_worker, start_device_plugin
from tests.e2e.releases import import_release
from tests.e2e.workloads import assert_pinned, container, pod
from tests.harness.waiting import wait_for_value, wait_until
from tests.release.earlier import PREVIOUS
from tests.systemd.document import bash_blocks
from tests.twin.compare import unexplained

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image

SEEDS = [1]
TOPOLOGY = "noderesourcetopologies"
FORGOTTEN_SECONDS = 5 * 60 + 20  # the kubelet forgets a plugin at its first status update after five minutes


@pytest.fixture(scope="module")
def scenarios(machine, guide, pytestconfig):
    rounds = 200 if rotation.is_selected(pytestconfig, "devices") else 6
    with priorities_and_webhook(machine):
        yield {"preemption": preemption, "changed pods": changed_pods, "churn": lambda driver: churn(driver, rounds)}


@pytest.fixture(scope="module")
def twin(machine, scenarios):
    """The results of a kubelet with the static CPU policy, by scenario."""
    with numa_worker(machine, STATIC_KUBELET) as numa:
        assert numa.allocatable()["cpu"] == "30"
        driver = Driver(numa, is_static=True)
        found = {"seeds": run_seeds(driver, SEEDS)}
        wait_until(lambda: {GPU, VF} <= numa.allocatable().keys(), "the Node's devices", **POLLING)
        return found | {name: run(driver) for name, run in scenarios.items()}


@pytest.fixture(scope="module")
def static(twin):
    return twin["seeds"]


@pytest.fixture(scope="module")
def numa(machine, static):
    with numa_worker(machine, KUBELET + device_outages.VERBOSE_KUBELET) as numa:
        yield numa


@pytest.fixture
def driver(cluster, numa):
    driver = Driver(numa)
    yield driver
    driver.clear()


def fit(numa, manifest):
    """Return the result of `kubectl pinfold fit` for the worker, as if its agent could enforce allocations."""
    status = json.loads(numa.cluster.get(TOPOLOGY, numa.name)["metadata"]["annotations"]["pinfold.dev/status"])
    status = json.dumps(status | {"mode": "Enforcing", "notEnforced": ""})
    numa.cluster.kubectl("annotate", "--overwrite", TOPOLOGY, numa.name, f"pinfold.dev/status={status}")
    nodes = listed(numa.cluster, "fit", "-f", "-", stdin=json.dumps(manifest))["items"]
    return next(each for each in nodes if each["metadata"]["name"] == numa.name)


def test_pod_with_a_device_starts_pinned_with_the_default_values(cluster):
    """Its allocation waits for the kubelet's devices, but must not miss the start of its container."""
    plugin = start_device_plugin(cluster, f"{GPU}=1")
    try:
        wait_until(lambda: GPU in cluster.get("node", NODE)["status"]["allocatable"], "the device", **POLLING)
        cluster.start(pod("gpu", {"limits": {"cpu": "1", "memory": "64Mi", GPU: "1"}}))
        assert assert_pinned(cluster.first_cpus("gpu")) == cluster.affinity(cluster.pid("gpu"))
        assert "misaligned" not in cluster.in_agent("pinfold", "status")
    finally:
        cluster.run("kill", plugin)


@pytest.mark.exhaustive("devices")
def test_cpus_are_divided_like_eight_gpus_with_the_default_policies(cluster):
    """It must precede the fixture `numa`, whose strict kubelet would reject the pod."""
    with numa_worker(cluster) as numa:
        numa.install()
        driver, manifest = Driver(numa), numa.pod("server", 12, {GPU: 8}, runs=True)
        wait_for_value(lambda: fit(numa, manifest).get("cpus"), "1-3,8-10,17-19,24-26", **POLLING)
        driver.submit(manifest)
        driver.wait_until_started("server")
        assert numa.agent_pods()["server"]["containers"][0]["cpus"] == "1-3,8-10,17-19,24-26"
        for cpus in (20, 8):
            driver.resize("server", str(cpus))
            wait_for_value(lambda: read_gpu_pod(numa, "server"), GPUPod([4, 4], [cpus // 2] * 2, False), **POLLING)
        driver.clear()


@pytest.mark.exhaustive("devices")
def test_every_misaligned_pod_is_reported_with_the_default_policy(numa, driver):
    numa.install()
    assert driver.one_at_a_time(sequence(VF, 1)).keys() == {"aligned", "misaligned"}


@pytest.mark.exhaustive("devices")
class TestWithoutThePlugin:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _agent(numa):
        numa.install(topologyManagerPolicy=POLICY)

    def test_gpu_pods_are_aligned_as_with_the_static_kubelet_and_no_pod_is_misaligned(self, static, driver):
        results = run_seeds(driver, SEEDS)
        assert results[f"{GPU}, one at a time"] == static[f"{GPU}, one at a time"] == [{"aligned": 24}]
        assert {outcome for each in results.values() for outcome in each[0]} == {"aligned", "unplaced"}

    @pytest.mark.parametrize("sizes", [(4, 15), (15, 4)], ids=str)
    def test_gang_gets_the_numa_nodes_that_kai_has_predicted(self, numa, driver, sizes):
        for cpus in sizes:
            manifest = numa.pod(f"gang-{cpus}", cpus, {})
            predicted = [{"zone": "node-0" if cpus == 4 else "node-1", "amount": {"cpu": str(cpus)}}]
            manifest["metadata"]["annotations"] = {"kai.scheduler/numa-placement-predicted": json.dumps(predicted)}
            driver.submit(manifest, schedulerName="kai-scheduler")
            assert driver.outcome(f"gang-{cpus}") == "aligned"
        assert numa.free_cpus() == [10, 1]

    def test_pod_that_waits_because_of_its_device_is_predicted_and_explained(self, numa, guide, driver):
        driver.create(Arrival("first", 12, {VF: 1}, []))
        assert driver.outcome("first") == "aligned"
        named = f"container main has 1 {VF} on NUMA node 0"
        wait_until(lambda: named in fit(numa, numa.pod("second", 4, {VF: 1}))["reason"], "fit", **POLLING)
        wait_until(lambda: GPU in fit(numa, numa.pod("second", 4, {GPU: 5}))["reason"], "fit", **POLLING)
        wait_for_value(lambda: fit(numa, numa.pod("second", 2, {VF: 1}))["cpus"], "7,23", **POLLING)

        driver.create(Arrival("second", 4, {VF: 1}, []))
        assert driver.outcome("second") == "unplaced"
        assert named in numa.agent_pods()["second"]["unplaced"]
        (check,) = bash_blocks("device-plugin.md", "2. Check the node")
        guide.run([check.replace("daemonset/pinfold", DAEMONSET).strip() + " || true"])  # the machine is simulated
        assert f"NUMA-local devices: 8 {GPU}, 16 {VF}" in guide.output("doctor")
        assert "devicePlugin.enabled" in guide.output("doctor")
        assert "up to half of the pods" in guide.output("doctor")

        with numa.agent_down():  # the new agent must not place the pod before it knows the device
            pass
        assert driver.outcome("second") == "unplaced"
        driver.delete("first")
        wait_for_value(lambda: driver.outcome("second"), "aligned", **POLLING)


@pytest.mark.kubernetes_1_34
@pytest.mark.exhaustive("devices")
class TestWithThePlugin:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _agent(numa, guide):
        numa.install(topologyManagerPolicy=POLICY)
        (enable,) = bash_blocks("device-plugin.md", "1. Set up a GPU pool")
        guide.run([enable.replace("NAMESPACE", "default")])
        with with_plugin(numa):
            yield

    @pytest.fixture
    def driver(self, cluster, numa):
        driver = Driver(numa, has_tokens=True)
        yield driver
        driver.clear()

    def test_pods_are_aligned_as_with_the_static_kubelet(self, static, driver):
        results = run_seeds(driver, SEEDS)
        assert results[f"{VF}, one at a time"] == [{"aligned": 36}]
        assert results == static
        assert {row.measured.p50 for row in compare(static, results, results)} == {100}

    @pytest.mark.parametrize(
        ("name", "subject", "expected"),
        [
            ("preemption", "priority-1", {"outcome": "preempted"}),
            ("changed pods", "init-4", {"outcome": "aligned"}),
            ("churn", "kubelet", {"state": "never exited", "healthy devices": "constant"}),
        ],
    )
    def test_scenario_ends_as_with_the_static_kubelet(self, twin, scenarios, driver, name, subject, expected):
        assert twin[name][subject] == expected
        assert unexplained(name, twin[name], scenarios[name](driver)) == []

    def test_agent_may_change_only_the_tokens_of_its_own_node(self, cluster, numa):
        (own,) = cluster.get("pods", *AGENT, f"--field-selector=spec.nodeName={numa.name}")["items"]
        bound = ("--bound-object-kind=Pod", f"--bound-object-name={own['metadata']['name']}")
        token = cluster.kubectl("-n", "kube-system", "create", "token", "pinfold", *bound).strip()
        server = cluster.kubectl("config", "view", "-o", "jsonpath={.clusters[0].cluster.server}")
        curl = ("curl", "--silent", "--noproxy", "*", "--cacert", cluster.directory / "pki/ca.crt", "-X", "PATCH")
        headers = ("-H", f"Authorization: Bearer {token}", "-H", "Content-Type: application/merge-patch+json")

        def patch(node, **status):
            url = f"{server}/api/v1/nodes/{node}/status?dryRun=All"
            return json.loads(cluster.run(*curl, *headers, "-d", json.dumps({"status": status}), url)).get(
                "message", ""
            )

        assert patch(numa.name, allocatable={TOKENS: "0"}) == ""
        assert "its own node only" in patch(NODE, allocatable={TOKENS: "0"})
        assert "nothing of a Node" in patch(numa.name, allocatable={TOKENS: "0", "cpu": "1"})
        assert "nothing of a Node" in patch(numa.name, allocatable={TOKENS: "0"}, capacity={"cpu": "1"})

    def test_running_pod_survives_restarts_while_the_agent_is_down(self, cluster, numa, guide, driver):
        manifest = numa.pod("router", 4, {VF: 1}, runs=True)
        two = {"limits": {"cpu": "2", "memory": "64Mi"}}
        manifest["spec"]["initContainers"] = [container("setup", two, "true")]
        cluster.start(manifest)
        cpus, pid = numa.agent_pods()["router"]["containers"][-1]["cpus"], cluster.pid("router")
        guide.run(bash_blocks("device-plugin.md", "Remaining pods"))
        assert " router " in guide.output("TOKENS")

        def assert_survives_a_kubelet_restart():
            numa.restart_kubelet()
            wait_until(
                lambda: "Cpus" in cluster.kubectl("logs", "router", check=False), "the kubelet's pods", **POLLING
            )
            cluster.start(pod(name := f"later-{len(numa.kubelet_pods())}", nodeName=numa.name))  # admitted after it
            assert (cluster.pod("router")["status"]["phase"], cluster.pid("router")) == ("Running", pid), name

        assert_survives_a_kubelet_restart()
        wait_for_value(numa.free_tokens, [10, 16], **POLLING)
        assert driver.one_at_a_time([Arrival("between", 12, {VF: 1}, [])]) == {"aligned": 1}
        with numa.agent_down():
            assert_survives_a_kubelet_restart()
            assert numa.free_tokens() == [60, 64]
        wait_for_value(numa.free_tokens, [10, 16], **POLLING)
        assert numa.agent_pods()["router"]["containers"][-1]["cpus"] == cpus
        driver.create(Arrival("next", 12, {VF: 1}, []))
        assert driver.outcome("next") == "aligned"
        findings = numa.pinfold("doctor", check=False)
        assert "warning  devices" not in findings
        assert "alignment is set up" in findings

    def test_doctor_names_a_missing_label_and_the_pods_that_are_older_than_it(self, cluster, numa, driver):
        def warnings():
            findings = json.JSONDecoder().raw_decode(numa.pinfold("doctor", "-o", "json", check=False))[0]["findings"]
            return " ".join(finding["text"] for finding in findings if finding["level"] == "warning")

        cluster.kubectl("label", "namespace", "default", "pinfold/align-devices-")
        try:
            wait_until(lambda: not added_tokens(numa, numa.pod("probe", 2, {GPU: 1})), "the policy", **POLLING)
            driver.create(Arrival("early", 2, {GPU: 1}, []))
            driver.outcome("early")
            assert "(default/early): the namespace lacks the label" in warnings()
        finally:
            cluster.kubectl("label", "namespace", "default", "pinfold/align-devices=true")
            wait_until(lambda: added_tokens(numa, numa.pod("probe", 2, {GPU: 1})), "the policy", **POLLING)
        assert "(default/early): created before the label" in warnings()

    @pytest.mark.parametrize("is_forced", [False, True])
    def test_kubelet_learns_of_freed_cpus_in_advance_or_assumes_them_if_the_agent_is_frozen(
        self, numa, driver, is_forced
    ):
        """Only the agent can tell the kubelet that a pod without tokens has left."""
        driver.wait_for_tokens()
        driver.create(Arrival("with", 14, {VF: 1}, []))
        assert driver.outcome("with") == "aligned"
        without = numa.pod("without", 14, {}, runs=not is_forced)
        without["spec"]["containers"][0]["command"] = ["sleep", "3600"]  # it ignores SIGTERM
        driver.submit(without, terminationGracePeriodSeconds=3600)
        wait_for_value(numa.free_tokens, [0, 2], **POLLING)
        if not is_forced:
            driver.wait_until_started("without")
            numa.cluster.kubectl("delete", "pod/without", "--wait=false")
            wait_for_value(numa.free_tokens, [0, 16], **POLLING)
            assert numa.free_cpus() == [0, 2]
        pid = numa.status()["agent"]["pid"]
        if is_forced:
            numa.node.run("kill", "-STOP", pid)
        try:
            if is_forced:
                wait_for_value(numa.free_tokens, [50, 64], **POLLING)
            else:
                numa.node.run("kill", "-KILL", numa.cluster.pid("without"))
            driver.delete("without", wait=False)
            driver.create(Arrival("next", 4, {VF: 1}, []))
            numa.cluster.wait("jsonpath={.status.startTime}", "pod/next")
        finally:
            numa.node.run("kill", "-CONT", pid)
        if is_forced:  # the kubelet has chosen the device as it does without the plugin
            assert driver.outcome("next") == "unplaced"
            driver.delete("with")
        wait_for_value(lambda: driver.outcome("next"), "aligned", **POLLING)

    def test_policy_adds_tokens_only_to_the_pinned_containers_of_pods_with_devices(self, numa):
        def sized(name, cpu, extra=None, **fields):
            return container(name, {"limits": {"cpu": cpu, "memory": "64Mi", **(extra or {})}}, **fields)

        def added(*containers, **spec):
            manifest = pod("probe", containers=list(containers))
            manifest["spec"].update(spec)
            return added_tokens(numa, manifest)

        init = [sized("setup", "4"), sized("proxy", "1", restartPolicy="Always")]
        main, whole = sized("main", "2000m", {GPU: "1"}), {"limits": {"cpu": "6", "memory": "1Gi"}}
        only_gpu = container("main", {"limits": {GPU: "1"}})
        assert added(main, sized("logs", "100m"), initContainers=init) == {"main": "2", "proxy": "1"}
        assert added(sized("main", "2"), initContainers=[sized("nic", "1", {VF: "1"}, restartPolicy="Always")]) == {
            "main": "2",
            "nic": "1",
        }
        assert added(container("logs"), only_gpu, resources=whole) == {"main": "6"}
        assert added(only_gpu, resources={**whole, "requests": {"cpu": "2"}}) == {}
        assert added(sized("main", "2")) == added(main, container("logs")) == added(only_gpu) == {}
        assert added(sized("main", "2"), initContainers=[sized("setup", "2", {GPU: "1"})]) == {}
        assert added(main, initContainers=[sized("setup", "4", {GPU: "1"})]) == {"main": "2", "setup": "2"}
        assert added(sized("main", "2", {GPU: "1", TOKENS: "1"}), sized("other", "2")) == {"main": "1"}

    @pytest.mark.exhaustive("devices", "device-outages", "device-upgrade")
    def test_no_job_fails_while_the_agent_is_killed_or_replaced(self, numa, driver):
        """It is late, because an agent without cgroups keeps the pods that were deleted during its restart for 20 s."""
        driver.wait_for_tokens()
        device_outages.interrupt_agent(numa, ["roll out", "kill"])
        if rounds := int(os.environ.get("PINFOLD_OUTAGE_ROUNDS", "0")):
            for step in ["freeze"] + ["roll out", "kill"] * rounds:
                device_outages.interrupt_agent(numa, [step])
        assert device_outages.read_peak_mebibytes(numa) <= 45

    @pytest.mark.exhaustive("device-outages")
    def test_no_job_fails_while_the_plugin_is_replaced_or_the_agent_is_frozen(self, cluster, numa):
        device_outages.replace_plugin(numa)
        device_outages.freeze_agent(numa)

    @pytest.mark.exhaustive("device-upgrade")
    def test_no_job_fails_in_an_upgrade_from_the_previous_release(self, cluster, numa):
        # An agent without cgroups would withhold the tokens of the previous test's pods for 20 s.
        wait_for_value(numa.free_cpus, [14, 16], **POLLING)
        device_outages.upgrade_from(numa, import_release(cluster, PREVIOUS, "charts") / "charts/pinfold")

    @pytest.mark.exhaustive("device-upgrade")
    def test_pods_of_0_3_0_survive_an_upgrade_and_restart_long_after_the_plugin_is_off(self, cluster, numa):
        def change_release(chart, *flags):
            cluster.helm("upgrade", "pinfold", chart, "--reset-then-reuse-values", "--force-conflicts", *flags)
            numa.wait_for_agent()

        def observe():
            pods = numa.agent_pods()
            return {name: (cluster.pid(name), pods[name]["containers"][0]["cpus"]) for name in ("shrunk", "late")}

        device_outages.reinstall(numa, import_release(cluster, "0.3.0", "charts") / "charts/pinfold")
        wait_for_value(lambda: numa.healthy_devices().get(TOKENS), 30, **POLLING)
        cluster.start(numa.pod("shrunk", 12, {GPU: 1}, runs=True))
        Driver(numa).resize("shrunk", "4")
        wait_for_value(numa.free_tokens, [10, 16], **POLLING)
        cluster.start(numa.pod("late", 10, {GPU: 1}, runs=True))  # its IDs exceed the size of the NUMA node
        before = observe()

        change_release(CHART)
        wait_for_value(lambda: numa.healthy_devices().get(TOKENS), 128, **POLLING)
        numa.restart_kubelet()
        wait_for_value(numa.free_tokens, [0, 16], **POLLING)
        cluster.start(numa.pod("new", 2, {GPU: 1}, runs=True))
        assert observe() == before

        change_release(CHART, "--set=devicePlugin.enabled=false")
        time.sleep(FORGOTTEN_SECONDS)
        numa.node.run("kill", "-KILL", cluster.pid("late"))
        cluster.wait("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/late")
        cluster.wait("condition=Ready", "pod/late")
        assert numa.free_tokens() == [0, 0]
        output = cluster.helm("uninstall", "pinfold", check=False)
        assert "default/late, default/new, default/shrunk" in output
        assert "kubectl delete pod" in output
        assert device_outages.list_plugin_pids(numa) == []
        assert numa.node.run("find", "/var/lib/kubelet/device-plugins", "-name", "pinfold*") == ""

    @pytest.mark.exhaustive("device-outages")
    def test_resource_without_a_plugin_is_named_and_can_be_ignored(self, cluster, numa, driver):
        numa.install(plugin=True, topologyManagerPolicy=POLICY)
        seat = "example.com/seat"
        status = {"capacity": {seat: "4"}, "allocatable": {seat: "4"}}
        cluster.kubectl("patch", "node", numa.name, "--subresource=status", "-p", json.dumps({"status": status}))
        manifest = numa.pod("probe", 2, {seat: 1})
        wait_until(lambda: added_tokens(numa, manifest), "the policy", **POLLING)
        driver.create(Arrival("licensed", 2, {seat: 1}, []))
        assert driver.outcome("licensed") == "aligned"
        assert f"no device plugin provides {seat}" in numa.pinfold("doctor", check=False)

        cluster.helm("upgrade", "pinfold", CHART, "--reuse-values", f"--set=devicePlugin.ignoredResources={{{seat}}}")
        wait_for_value(lambda: added_tokens(numa, manifest), {}, **POLLING)
        assert added_tokens(numa, numa.pod("probe", 2, {seat: 1, GPU: 1})) == {"main": "2"}

    @pytest.mark.exhaustive("device-outages")
    def test_pod_survives_a_reboot_without_an_agent_if_the_plugin_starts_before_the_kubelet(self, cluster, numa):
        cluster.start(numa.pod("survivor", 2, {TOKENS: 2}, runs=True))
        with numa.agent_down():
            device_outages.reboot_without_agent(numa)
            cluster.wait("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/survivor")
            cluster.wait("condition=Ready", "pod/survivor")

"""The pods of custom resources: where they are found, how they are counted, and which cannot be checked."""

import json
import random

import pytest

from pinfold.parts.queues.formats.workload_manifests import has_unknown_pods
from pinfold.pods.formats.manifests import ManifestError, decode_manifests
from pinfold.pods.formats.workloads.pod_templates import decode_templates
from tests.harness.custom_workloads import OWN, RESOURCES, SPEC, TEMPLATE, custom, ray, train_job


def read(*documents):
    return decode_templates("\n---\n".join(map(json.dumps, documents)).encode(), "all.yaml")


def job(name="work", replicas=None, **spec):
    return {"name": name, "replicas": replicas, "template": {"spec": {**OWN, **spec}}}


def groups(size, **templates):
    return custom(
        "leaderworkerset.x-k8s.io", "LeaderWorkerSet", replicas=2, leaderWorkerTemplate={"size": size, **templates}
    )


def runtime(**policy):
    containers = [{"name": "log", "image": "log"}, {"name": "node", "resources": {"limits": {"memory": "4Gi"}}}]
    jobs = [job("launcher"), job("node", template={"spec": {"containers": containers}})]
    return custom(
        "trainer.kubeflow.org", "ClusterTrainingRuntime", mlPolicy=policy, template={"spec": {"replicatedJobs": jobs}}
    )


def spark(**spec):
    return custom("sparkoperator.k8s.io", "SparkApplication", **spec)


JOB_SET = custom("jobset.x-k8s.io", "JobSet", replicatedJobs=[job(), job("b", 3, parallelism=4, completions=8)])
DEPLOYMENT = custom("apps", "Deployment", replicas=0, **OWN)
ROLLOUT = custom("argoproj.io", "Rollout", replicas=4, workloadRef={"kind": "Deployment", "name": "a"})
KNATIVE = {
    "metadata": {"annotations": {"autoscaling.knative.dev/min-scale": "3"}},
    "spec": {"containerConcurrency": 5, "containers": [{"image": "app"}]},
}
CLIQUES = {
    "cliques": [{"name": name, "spec": {"replicas": 3, "podSpec": SPEC}} for name in "ab"],
    "podCliqueScalingGroups": [{"cliqueNames": ["b"], "replicas": 5}],
}
ROLES = {"Master": OWN, "Worker": {"replicas": 4, **OWN}}
COUNTED = [
    (
        custom("ray.io", "RayCluster", **ray(replicas=3, numOfHosts=2), autoscalerOptions={"resources": RESOURCES}),
        [1, 6],
    ),
    (custom("ray.io", "RayJob", rayClusterSpec=ray(minReplicas=2), submitterPodTemplate=TEMPLATE), [1, 2, 1]),
    (custom("ray.io", "RayService", rayClusterConfig=ray(replicas=9, minReplicas=1, maxReplicas=5)), [1, 5]),
    (custom("ray.io", "RayCluster", **ray()), [1, 0]),
    (JOB_SET, [1, 12]),
    (custom("jobset.x-k8s.io", "JobSet", replicatedJobs=[job("a", 2, parallelism=4, completions=3)]), [6]),
    (groups(4, workerTemplate=TEMPLATE), [8]),
    (groups(4, leaderTemplate=TEMPLATE, workerTemplate=TEMPLATE), [2, 6]),
    (groups(None, leaderTemplate=TEMPLATE, workerTemplate=TEMPLATE), [2, 0]),
    *(
        (custom("kubeflow.org", f"{name}Job", **{f"{name.lower()}ReplicaSpecs": ROLES}), [1, 4])
        for name in ("PyTorch", "TF", "MPI", "XGBoost", "JAX", "Paddle")
    ),
    (custom("kubeflow.org", "Notebook", **OWN), [1]),
    (runtime(numNodes=4), [1, 4]),
    (runtime(numNodes=4, mpi={"runLauncherAsNode": True}), [1, 3]),
    (train_job(trainer={"numNodes": 3, "resourcesPerNode": RESOURCES}), [3]),
    (custom("batch.volcano.sh", "Job", tasks=[{"replicas": 2, **OWN}, {"replicas": 5, **OWN}]), [2, 5]),
    (
        custom(
            "workload.codeflare.dev",
            "AppWrapper",
            components=[
                {"template": each} for each in (JOB_SET, {"apiVersion": "v1", "kind": "Pod", **TEMPLATE}, spark())
            ],
        ),
        [1, 12, 1, 1, 1],
    ),
    (spark(executor={"instances": 2}, dynamicAllocation={"enabled": True, "minExecutors": 5}), [1, 5]),
    (
        custom(
            "serving.kserve.io",
            "InferenceService",
            predictor={"minReplicas": 2, "model": {"resources": RESOURCES}},
            transformer=SPEC,
        ),
        [2, 1],
    ),
    (
        custom(
            "serving.kserve.io",
            "LLMInferenceService",
            replicas=2,
            parallelism={"data": 16, "dataLocal": 4},
            template=SPEC,
            worker=SPEC,
            prefill={"replicas": 5, "template": SPEC},
        ),
        [2, 6, 5],
    ),
    (custom("serving.knative.dev", "Service", template=KNATIVE), [3]),
    (custom("grove.io", "PodCliqueSet", replicas=2, template=CLIQUES), [6, 30]),
    (custom("argoproj.io", "Workflow", parallelism=9, templates=[{"container": {"image": "app"}}]), [1]),
    (custom("example.com", "Database", replicas=3, resources=RESOURCES, priority="high"), [3]),
    (custom("example.com", "Search", nodeSets=[{"count": 3, "podTemplate": TEMPLATE}]), [3]),
    (custom("example.com", "Grid", rows=[[{"replicas": 2, **TEMPLATE}], [{"replicas": 3, **SPEC}]]), [2, 3]),
    (custom("example.com", "NodeDaemonSet", **OWN), [None]),
]


@pytest.mark.parametrize(("document", "replicas"), COUNTED, ids=[document["kind"] for document, _ in COUNTED])
def test_every_template_is_found_and_counted(document, replicas):
    found = read(document)
    assert ([template.replicas for template in found.templates], found.skipped) == (replicas, ())
    assert len({template.name for template in found.templates}) == len(replicas)
    assert [finding for template in found.templates for finding in template.desired.findings] == []
    assert all("makes a pod Burstable" in template.assumptions[-1] for template in found.templates)
    assert has_unknown_pods(document | {"metadata": {"name": "a", "labels": {"kai.scheduler/queue": "a"}}})
    assert decode_manifests(json.dumps(document).encode(), "all.yaml").pods == ()  # the agent never runs it


@pytest.mark.parametrize(
    ("document", "path"),
    [
        (groups(2, workerTemplate=TEMPLATE), "spec.leaderWorkerTemplate.workerTemplate.spec.containers[0].resources"),
        (
            custom("grove.io", "PodCliqueSet", template=CLIQUES),
            "spec.template.cliques[1].spec.podSpec.containers[0].resources",
        ),
        (train_job(trainer={"resourcesPerNode": RESOURCES}), "spec.trainer.resourcesPerNode"),
        (
            custom("serving.kserve.io", "InferenceService", predictor={"sklearn": {"resources": RESOURCES}}),
            "spec.predictor.sklearn.resources",
        ),
        (custom("example.com", "Database", server={"resources": RESOURCES}), "spec.server.resources"),
    ],
)
def test_field_of_the_pod_is_named_by_its_path_in_the_object(document, path):
    assert (
        read(document).templates[-1].manifest.locate("spec.containers[0].resources.limits[cpu]")
        == f"{path}.limits[cpu]"
    )


def test_train_job_changes_the_template_of_its_runtime():
    patch = job("node", template={"metadata": {"annotations": {"pinfold.dev/cpu-preferences": "whole-cores"}}})
    patches = [{"trainingRuntimeSpec": {"template": {"spec": {"replicatedJobs": [patch]}}}}]
    trainer = {"resourcesPerNode": {"limits": {"cpu": 8}}}
    *of_runtime, found = read(runtime(numNodes=4), train_job(trainer=trainer, runtimePatches=patches)).templates
    log, node = found.desired.pod.containers
    assert {name: str(amount) for name, amount in node.resources.limits.items()} == {"cpu": "8", "memory": "4Gi"}
    assert (log.name, found.replicas, [*found.desired.pod.annotations.values()]) == ("log", 4, ["whole-cores"])
    assert [bool(template.other_use) for template in (*of_runtime, found)] == [True, True, False]


def test_rollout_counts_the_template_to_which_it_refers():
    assert [(each.kind, each.replicas) for each in read(DEPLOYMENT, ROLLOUT).templates] == [
        ("Deployment", 0),
        ("Rollout", 4),
    ]


@pytest.mark.parametrize(
    ("spec", "limits"),
    [
        ({"driver": {"cores": 2, "coreLimit": "2", "memory": "512m"}}, {"cpu": "2", "memory": "896Mi"}),
        ({"type": "Python", "driver": {"memory": "10g"}}, {"memory": "14Gi"}),
        ({"driver": {"memory": "1g", "memoryOverhead": "1g"}}, {"memory": "2Gi"}),
    ],
)
def test_spark_pod_has_the_memory_overhead_and_only_an_explicit_cpu_limit(spec, limits):
    (container,) = read(spark(**spec)).templates[0].desired.pod.containers
    assert {name: str(amount) for name, amount in container.resources.limits.items()} == limits


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        (custom("ray.io", "RayCluster", **ray(replicas=1)), "KubeRay adds the init container wait-gcs-ready"),
        (custom("ray.io", "RayCluster", enableInTreeAutoscaling=True, headGroupSpec=OWN), "the container autoscaler"),
        (custom("kubeflow.org", "PyTorchJob", pytorchReplicaSpecs=ROLES), "init-pytorch, by default with unequal"),
        (custom("serving.knative.dev", "Service", template=KNATIVE), "the sidecar queue-proxy"),
        (custom("example.com", "Cache", podTemplate={"spec": {"containers": [{"name": "a"}]}}), "may fill in both"),
    ],
)
def test_template_says_what_its_controller_adds(document, expected):
    assert expected in " ".join(read(document).templates[-1].assumptions)


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (custom("ray.io", "RayJob", clusterSelector={"name": "b"}), "rayjob default/a: spec: has no pod template"),
        (custom("ray.io", "RayCluster", **ray(replicas="3")), "spec.workerGroupSpecs[0].replicas: must be an integer"),
        (custom("ray.io", "RayCluster", **ray(template={"spec": {"container": [{}]}})), "did you mean containers?"),
        (custom("ray.io", "RayCluster", **ray(template={"spec": {"containers": "a"}})), "containers: must be a list"),
        (custom("ray.io", "RayCluster", **ray(template={"spec": {"tolerations": []}})), "spec: has no containers"),
        (custom("ray.io", "RayCluster", **ray(template=None)), "spec.workerGroupSpecs[0]: has no pod template"),
        (custom("jobset.x-k8s.io", "JobSet", replicatedJobs=[job(), {"name": "b"}]), "[1]: has no pod template"),
        (custom("kubeflow.org", "TFJob", tfReplicaSpecs={**ROLES, "PS": {"replicas": 2}}), "PS: has no pod template"),
        (train_job(), "put ClusterTrainingRuntime a before the TrainJob"),
        (ROLLOUT, "spec.workloadRef: Deployment a is unknown"),
        (spark(driver={"memory": "much"}), "spec.driver.memory: must be an amount"),
        (custom("serving.kserve.io", "InferenceService", predictor={"model": {}}), "spec.predictor: has no resources"),
        (custom("example.com", "Cache", image="cache", replicas=3), "has neither a pod template nor resources"),
    ],
)
def test_pods_that_cannot_be_checked_are_an_error_of_their_own(document, message):
    (error,) = read(document).errors
    assert message in f"{error} {error.hint}"


@pytest.mark.parametrize(
    "document",
    [
        custom("kyverno.io", "ClusterPolicy", rules=[{"validate": {"pattern": TEMPLATE}}]),
        custom("scheduling.run.ai", "Queue", resources={"cpu": {"quota": 1000}}),
        custom("example.com", "Volume", resources={"requests": {"storage": "1Gi"}}),
        custom("example.com", "Chaos", containers=["main"], image="app"),
        custom("example.com", "Report") | {"status": OWN},
    ],
)
def test_object_that_only_mentions_containers_or_resources_has_no_pods(document):
    found = read(document)
    assert (found.templates, found.errors, len(found.skipped)) == ((), [], 1)


def list_fields(value):
    for key, child in value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ():
        yield value, key
        yield from list_fields(child)


@pytest.mark.long
def test_value_of_a_wrong_type_gives_a_result_or_an_error_that_names_the_file():
    rng = random.Random(1)
    for document, _ in COUNTED * 8:
        damaged = json.loads(json.dumps(document))
        parent, key = rng.choice(list(list_fields(damaged["spec"])))
        parent[key] = rng.choice([None, True, -1, 2**40, 1.5, "\x1b", [], [None], [[]], {}, {"\x1b": []}])
        try:
            found = read(runtime(), damaged)
        except ManifestError as error:
            errors = [error]
        else:
            errors = found.errors
        assert all(str(error).startswith("all.yaml:") and "\x1b" not in str(error) for error in errors)


FLINK_REQUESTS = {"resources": {"requests": {"cpu": 4, "memory": "4Gi"}}}


@pytest.mark.parametrize(
    ("role", "settings", "cpu_limit", "replicas"),
    [
        (FLINK_REQUESTS, {}, "4", 5),
        ({"resource": {"cpu": 4.0, "memory": "4096m"}}, {"taskmanager.numberOfTaskSlots": "2"}, "4", 3),
        ({**FLINK_REQUESTS, "replicas": 2}, {"kubernetes.taskmanager.cpu.limit-factor": "1.5"}, "6", 2),
        (FLINK_REQUESTS, {"kubernetes": {"taskmanager": {"cpu.limit-factor": 2}}}, "8", 5),
    ],
)
def test_flink_derives_limits_and_task_managers(role, settings, cpu_limit, replicas):
    patch = {"spec": {"containers": [{"name": "log"}, {"name": "flink-main-container"}]}}
    spec = {"taskManager": role, "flinkConfiguration": settings, "job": {"parallelism": 5}, "podTemplate": patch}
    (template,) = read(custom("flink.apache.org", "FlinkDeployment", **spec)).templates
    main, log = template.desired.pod.containers
    assert {name: str(amount) for name, amount in main.resources.limits.items()} == {"cpu": cpu_limit, "memory": "4Gi"}
    assert (log.name, template.replicas) == ("log", replicas)


@pytest.mark.parametrize("name", ["members", "size", "numberOfInstances", "servers"])
def test_operators_have_other_names_for_replicas(name):
    (template,) = read(custom("example.com", "Database", racks=[{name: 3, "resources": RESOURCES}])).templates
    assert template.replicas == 3


@pytest.mark.parametrize(
    ("spec", "is_unchecked"),
    [
        ({"resources": {"osd": RESOURCES}}, True),
        ({"brokerResources": RESOURCES}, True),
        ({"node": {"resourceRequirements": RESOURCES}}, True),
        ({"resources": {"cpu": 4}}, True),
        ({"resources": RESOURCES, "agentResources": RESOURCES}, False),
        ({"resources": {"cpu": {"quota": 4}}}, False),
        ({"limits": {"resources": {"cpu": 1000}}}, False),
        ({"minResources": {"cpu": 4}}, False),
    ],
)
def test_resources_of_unknown_pods_are_reported(spec, is_unchecked):
    assert bool(read(custom("example.com", "Storage", **spec)).errors) == is_unchecked

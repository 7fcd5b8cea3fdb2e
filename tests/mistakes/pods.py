"""Builds pods and workloads, and returns what `explain` and a running agent say about their metadata."""

import json

from pinfold.daemon.observe.observer import PodSources
from pinfold.model.queue import QUEUE_LABEL
from pinfold.pods.formats.workloads.pod_templates import decode_templates
from pinfold.pods.lint.resources import lint_pod
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.policies.feature_gates import FeatureGates
from pinfold.support.servers.health import HealthChecks

PREFERENCES, PREEMPTIBILITY = "pinfold.dev/cpu-preferences", "kai.scheduler/preemptibility"


def pod(metadata=None, limits=None, **spec):
    resources = {"limits": {"cpu": "2", "memory": "1Gi", **(limits or {})}}
    spec = {"containers": [{"name": "main", "image": "app", "resources": resources}], **spec}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "web", "uid": "u", **(metadata or {})},
        "spec": spec,
    }


def workload(kind, template=None):
    """Return a workload, the path of its template, and the objects around that template."""
    template = {key: (template or pod())[key] for key in ("metadata", "spec")}
    job = {"spec": {"template": template}}
    version, spec, path = {
        "Deployment": ("apps/v1", job["spec"], "spec.template"),
        "CronJob": ("batch/v1", {"jobTemplate": job}, "spec.jobTemplate.spec.template"),
        "JobSet": (
            "jobset.x-k8s.io/v1alpha2",
            {"replicatedJobs": [{"template": job}]},
            "spec.replicatedJobs[0].template.spec.template",
        ),
    }[kind]
    document = {"apiVersion": version, "kind": kind, "metadata": {"name": "web"}, "spec": spec}
    return document, path, [document] if kind == "Deployment" else [document, job]


def lint(document, queue_label=QUEUE_LABEL):
    (template,) = decode_templates(json.dumps(document).encode(), "web.yaml", queue_label=queue_label).templates
    return [*template.desired.findings, *template.prefix_finding_paths(lint_pod(template.desired.pod, FeatureGates()))]


def advice(document, **options):
    return " ".join(finding.advice for finding in lint(document, **options) if finding.severity == "warning")


class KubernetesNode:
    """The pod sources of an agent, which list the same pods."""

    def __init__(self, queue_label=QUEUE_LABEL):
        self.caches = [PodCache(name, queue_label=queue_label) for name in ("kubelet", "apiserver")]
        self.sources = [PodSourceRunner(cache.source, lambda: 0.0, lambda: None) for cache in self.caches]

    def problems(self, *pods):
        for cache, source in zip(self.caches, self.sources, strict=True):
            cache.replace(pods)
            source.publish(cache.build_source_view(1.0))
        return PodSources(self.sources, HealthChecks()).problems()

"""Builds KAI-Scheduler's objects for the test cluster."""

from tests.e2e.cluster import NODE
from tests.e2e.workloads import pod

GROUP = "scheduling.run.ai"
SERVICE = "pinfold-queues.kube-system.svc"
SYSTEM = ("-n", "kube-system")
UNLIMITED = {"quota": -1, "limit": -1, "overQuotaWeight": 1}


def definition(kind, version, scope):
    """Return a schemaless stand-in for one of KAI-Scheduler's CRDs."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
    spec = {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions}
    return resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.{GROUP}", **spec)


def resource(version, kind, name, **spec):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}


def queue(name, limit_millis):
    resources = {**dict.fromkeys(("memory", "gpu"), UNLIMITED), "cpu": {**UNLIMITED, "limit": limit_millis}}
    return resource(f"{GROUP}/v2", "Queue", name, resources=resources)


def member(name, group, cpu, node=NODE, namespace="default"):
    found = pod(name, {"requests": {"cpu": cpu}}, schedulerName="kai-scheduler", nodeName=node)
    found["metadata"] |= {"annotations": {"pod-group-name": group}, "namespace": namespace}
    return found


def pod_group(name, queue_name, namespace="default"):
    found = resource(f"{GROUP}/v2alpha2", "PodGroup", name, queue=queue_name, minMember=1)
    found["metadata"]["namespace"] = namespace
    return found

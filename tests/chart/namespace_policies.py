"""Namespace policies, and their effect on the agent's pod. tests/e2e checks each verdict against a real API server."""

import pytest


def limit_range(name="limits", kind="Container", **rules):
    """Return a LimitRange with the defaults that the API server adds."""
    if kind == "Container":
        rules["default"] = rules.get("max", {}) | rules.get("default", {})
        rules["defaultRequest"] = rules.get("min", {}) | rules["default"] | rules.get("defaultRequest", {})
    spec = {"limits": [{"type": kind, **rules}]}
    return {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": name}, "spec": spec}


def quota(hard, used=None, **spec):
    status = {"hard": hard, "used": dict.fromkeys(hard, "0") | (used or {})}
    metadata = {"name": "quota"}
    return {
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": metadata,
        "spec": {"hard": hard, **spec},
        "status": status,
    }


def priority(operator, *classes):
    return {"matchExpressions": [{"scopeName": "PriorityClass", "operator": operator, "values": list(classes)}]}


def resources(**sides):
    return {"resources": sides}


CPU_LIMIT, CRITICAL = {"limits.cpu": "8"}, "system-node-critical"
MIGRATION = {"migration": {"enabled": True}}
# The policies, the chart's values, and a part of the reason for the rejection; "" if the pod is admitted.
CASES = [pytest.param(*case, id=name) for name, case in {
    "minimum": ([limit_range(min={"cpu": "10m"})], {}, "min.cpu 10m, and container pinfold has the request 0 and no limit"),
    "minimum met": ([limit_range(min={"cpu": "10m"})], resources(requests={"cpu": 0.01}) | MIGRATION, ""),
    "minimum met by the default": ([limit_range(min={"ephemeral-storage": "1Mi"})], {}, ""),
    "minimum met by the limit": ([limit_range(min={"memory": "1e8"})], resources(requests={"memory": None}), ""),
    "maximum": ([limit_range(max={"memory": "512M"})], {}, "the request 0 and the limit 512Mi"),
    "maximum met exactly": ([limit_range(max={"memory": "0.5Gi", "cpu": "1"})], {}, ""),
    "ratio": ([limit_range(maxLimitRequestRatio={"memory": "4"})], {}, "maxLimitRequestRatio.memory 4"),
    "ratio too high": ([limit_range(maxLimitRequestRatio={"memory": "4"})], resources(requests={"memory": "127Mi"}), "127Mi"),
    "ratio met": ([limit_range(maxLimitRequestRatio={"memory": "4"})], resources(requests={"memory": "128Mi"}), ""),
    "default too low": ([limit_range(default={"cpu": "100m"})], resources(requests={"cpu": "200m"}), "default.cpu 100m"),
    "default of another LimitRange": (
        [limit_range(default={"cpu": "2"}), limit_range("pods", "Pod", max={"cpu": "1"})], {}, "pods has max.cpu 1",
    ),
    "pod maximum without a limit": ([limit_range(kind="Pod", max={"cpu": "4"})], {}, "the pod has the request 0 and no limit"),
    "pod maximum met": ([limit_range(kind="Pod", max={"memory": "600Mi"})], {}, ""),
    "pod maximum for two containers": ([limit_range(kind="Pod", max={"memory": "600Mi"})], MIGRATION, "the limit 1024Mi"),
    "pod minimum": ([limit_range(kind="Pod", min={"memory": "1Mi"})], {}, "min.memory 1Mi, and the pod"),
    "volume claims": ([limit_range(kind="PersistentVolumeClaim", min={"storage": "1Gi"})], {}, ""),
    "quota on CPU limits": ([quota(CPU_LIMIT)], {}, "requires limits.cpu, which container pinfold does not set"),
    "CPU limit set": ([quota(CPU_LIMIT)], resources(limits={"cpu": 1}) | MIGRATION, ""),
    "CPU limit by default": ([quota(CPU_LIMIT), limit_range(default={"cpu": "1"})], {}, ""),
    "quota on requests": ([quota({"cpu": "0", "requests.memory": "0", "limits.ephemeral-storage": "0"})], {}, ""),
    "request removed": ([quota({"cpu": "1"})], resources(requests={"cpu": None}), "requires requests.cpu"),
    "too little memory": ([quota({"limits.memory": "500Mi"})], {}, "500Mi, and the namespace would use 512Mi"),
    "no pods": ([quota({"count/pods": "0"})], {}, "allows count/pods 0"),
    "scope Terminating": ([quota(CPU_LIMIT, scopes=["Terminating"])], {}, ""),
    "scope BestEffort": ([quota({"pods": "0"}, scopes=["BestEffort"])], {}, ""),
    "scopes that match": ([quota(CPU_LIMIT, scopes=["NotBestEffort", "NotTerminating"])], {}, "requires limits.cpu"),
    "the agent's class": ([quota({"pods": "0"}, scopeSelector=priority("In", CRITICAL))], {}, "allows pods 0"),
    "another class": ([quota({"pods": "0"}, scopeSelector=priority("In", "low"))], {}, ""),
    "all other classes": ([quota(CPU_LIMIT, scopeSelector=priority("NotIn", CRITICAL))], {}, ""),
    "no class": ([quota(CPU_LIMIT, scopeSelector=priority("DoesNotExist"))], {}, ""),
    "any class": ([quota(CPU_LIMIT, scopeSelector=priority("Exists"))], {}, "requires limits.cpu"),
}.items()]  # fmt: skip

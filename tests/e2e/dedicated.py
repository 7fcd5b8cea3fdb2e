"""Temporarily restricts the cluster as administrators do for a dedicated node pool."""

import json
from contextlib import contextmanager

from tests.e2e.cluster import NODE

_LEVEL = "pod-security.kubernetes.io/enforce"


@contextmanager
def in_namespace(cluster, *policies, namespace="kube-system"):
    """Add LimitRanges and ResourceQuotas to a namespace."""
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": policies})
    cluster.kubectl("-n", namespace, "create", "-f", "-", stdin=text)
    try:
        if any(each["kind"] == "ResourceQuota" for each in policies):
            cluster.wait("jsonpath={.status.used}", "-n", namespace, "resourcequotas", "--all")
        yield
    finally:
        cluster.kubectl("-n", namespace, "delete", "-f", "-", stdin=text)


@contextmanager
def pod_security(cluster, level):
    cluster.kubectl("label", "namespace", "kube-system", f"{_LEVEL}={level}")
    try:
        yield
    finally:
        cluster.kubectl("label", "namespace", "kube-system", f"{_LEVEL}-")


@contextmanager
def tainted(cluster, taint):
    cluster.kubectl("taint", "node", NODE, taint)
    try:
        yield
    finally:
        cluster.kubectl("taint", "node", NODE, f"{taint}-")

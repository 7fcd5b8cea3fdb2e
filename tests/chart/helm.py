"""Runs the pinned Helm, without a cluster or against an API server on loopback."""

import json
import subprocess

import yaml

from release.chart import CHART
from tests.e2e import packages
from tests.support.kube.servers import served

# The kinds that the chart looks up, or renders by default. A kind of the whole cluster begins with a slash.
_KINDS = {
    "v1": "ConfigMap LimitRange /Namespace /Node Pod ResourceQuota ServiceAccount",
    "apps/v1": "DaemonSet",
    "rbac.authorization.k8s.io/v1": "/ClusterRole /ClusterRoleBinding",
    "admissionregistration.k8s.io/v1": "/ValidatingAdmissionPolicy /ValidatingAdmissionPolicyBinding",
    "apiextensions.k8s.io/v1": "/CustomResourceDefinition",
}


def helm(*arguments, stdin="", **options):
    command = [packages.helm() / "helm", *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, **options)


def objects_by_name(text):
    """Return the objects in the output of `helm template`, by "Kind/name", in the order in which Helm applies them."""
    objects = (item for each in yaml.safe_load_all(text) if each for item in each.get("items", [each]))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in objects}


def helm_with_cluster(directory, objects, values, *words, forbidden=()):
    """Run a Helm command as a dry run for the namespace `ns` of a cluster that has these objects.

    forbidden: the resources that Helm's user may not read, such as `limitranges`.
    """
    pages = _discovery()
    for each in [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}}, *objects]:
        path = _collection(each["apiVersion"], each["kind"])
        pages[path]["items"].append(each)
        pages[f"{path}/{each['metadata']['name']}"] = each

    def answer(asked, to):
        code = 403 if set(forbidden) & set(asked.path.split("/")) else 200 if asked.path in pages else 404
        failure = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "message": f"HTTP {code}"}
        to.json(pages[asked.path] if code == 200 else failure, code, Content_Type="application/json")

    with served(answer) as server:
        cluster, context = {"name": "a", "cluster": {"server": server.url}}, {"name": "a", "context": {"cluster": "a"}}
        config = directory / "kubeconfig"
        config.write_text(json.dumps({"clusters": [cluster], "contexts": [context], "current-context": "a"}))
        flags = ["--namespace=ns", "--dry-run=server", "--disable-openapi-validation", "--take-ownership", "--values=-"]
        environment = {"HOME": str(directory), "KUBECONFIG": str(config)}
        return helm(*words, "pinfold", CHART, *flags, stdin=json.dumps(values), env=environment)


def _plural(kind):
    return f"{kind.lower()}s".replace("ys", "ies")


def _base(version):
    return f"/apis/{version}" if "/" in version else f"/api/{version}"


def _collection(version, kind):
    return f"{_base(version)}{'/namespaces/ns' if kind in _KINDS[version].split() else ''}/{_plural(kind)}"


def _discovery():
    groups = [
        {"name": each.partition("/")[0], "versions": [{"groupVersion": each, "version": "v1"}]}
        for each in _KINDS
        if "/" in each
    ]
    pages = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "groups": groups},
    }
    for version, words in _KINDS.items():
        pages[_base(version)] = {"kind": "APIResourceList", "groupVersion": version, "resources": (resources := [])}
        for word in words.split():
            kind = word.removeprefix("/")
            resources.append({"name": _plural(kind), "kind": kind, "namespaced": kind == word, "verbs": ["get"]})
            pages[_collection(version, kind)] = {"apiVersion": version, "kind": f"{kind}List", "items": []}
    return pages

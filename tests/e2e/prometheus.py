"""A real Prometheus on the test cluster's node, and stand-ins for the Prometheus Operator."""

import json
import re
from contextlib import contextmanager

from tests.e2e import packages

GROUP = "monitoring.coreos.com"
ADDRESS = "127.0.0.1:21090"  # in the node's network namespace
CURL = ("curl", "--silent", "--noproxy", "*")


def definition(kind):
    """Return a schemaless stand-in for a CRD of the Prometheus Operator."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    names = {"kind": kind, "plural": f"{kind.lower()}s"}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{names['plural']}.{GROUP}"},
        "spec": {"group": GROUP, "scope": "Namespaced", "names": names, "versions": versions},
    }


@contextmanager
def operator_crds(cluster):
    """Install the Prometheus Operator CRDs. On exit, reset the Helm release and delete them."""
    definitions = [definition("PodMonitor"), definition("PrometheusRule")]
    names = [f"crd/{each['metadata']['name']}" for each in definitions]
    cluster.apply(*definitions)
    cluster.wait("condition=Established", *names)
    try:
        yield
    finally:
        cluster.upgrade({})
        cluster.kubectl("delete", *names)
        cluster.wait_for_agent()


def scrape_config(cluster, monitor):
    """Return the scrape config that the Prometheus Operator would generate from the chart's PodMonitor."""
    spec = monitor["spec"]
    (endpoint,) = spec["podMetricsEndpoints"]

    def label(name):
        return "__meta_kubernetes_pod_label_" + re.sub(r"\W", "_", name)

    kept = {label(name): value for name, value in spec["selector"]["matchLabels"].items()}
    kept["__meta_kubernetes_pod_container_port_name"] = endpoint["port"]
    rules = [{"action": "keep", "source_labels": [name], "regex": value} for name, value in kept.items()]
    rules.append({"source_labels": [label(spec["jobLabel"])], "target_label": "job"})
    rules += [{re.sub("L", "_l", key): value for key, value in rule.items()} for rule in endpoint["relabelings"]]
    discovery = {"role": "pod", "namespaces": {"names": [monitor["metadata"]["namespace"]]}}
    job = {
        "job_name": f"of-{monitor['metadata']['name']}",
        "kubernetes_sd_configs": [discovery],
        "relabel_configs": rules,
    }
    if tls := endpoint.get("tlsConfig"):
        source, ca = tls["ca"]["configMap"], cluster.directory / "scrape-ca.crt"
        ca.write_text(cluster.get("-n", "kube-system", "configmap", source["name"])["data"][source["key"]])
        job |= {"scheme": endpoint["scheme"], "tls_config": {"ca_file": str(ca), "server_name": tls["serverName"]}}
    return job


@contextmanager
def prometheus(cluster, job, rules):
    """Run Prometheus on the node, and yield a function that returns the labels and values of a query."""
    program = packages.prometheus() / "prometheus"
    directory = cluster.directory / f"prometheus-{job['job_name']}"
    directory.mkdir()
    job["kubernetes_sd_configs"][0]["kubeconfig_file"] = str(cluster.directory / "super-admin.conf")
    intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config = {"global": intervals, "scrape_configs": [job], "rule_files": ["rules.yaml"]}
    (directory / "config.yaml").write_text(json.dumps(config))
    (directory / "rules.yaml").write_text(json.dumps(rules))
    flags = f"--config.file=config.yaml --storage.tsdb.path=data --web.listen-address={ADDRESS}"
    pid = cluster.run("sh", "-c", f"setsid {program} {flags} > log 2>&1 < /dev/null & echo $!", cwd=directory).strip()

    def query(expression):
        cluster.run("kill", "-0", pid)
        text = cluster.run(
            *CURL, f"http://{ADDRESS}/api/v1/query", "--data-urlencode", f"query={expression}", check=False
        )
        found = json.loads(text)["data"]["result"] if text.startswith("{") else []
        return [(each["metric"], float(each["value"][1])) for each in found]

    try:
        yield query
    finally:
        print((directory / "log").read_text()[-2000:])
        cluster.run("kill", pid)

"""Asks the API server whether it would accept a write from the agent of a node."""

import json

from tests.e2e.cluster import AGENT, Cluster


class AgentToken:
    """A token like the one in the agent's pod on `node`."""

    def __init__(self, cluster: Cluster, node: str) -> None:
        (agent,) = cluster.get("pods", *AGENT, f"--field-selector=spec.nodeName={node}")["items"]
        bound = ("--bound-object-kind=Pod", f"--bound-object-name={agent['metadata']['name']}")
        self._cluster = cluster
        self._token = cluster.kubectl("-n", "kube-system", "create", "token", "pinfold", *bound).strip()
        self._server = cluster.kubectl("config", "view", "-o", "jsonpath={.clusters[0].cluster.server}")

    def denial(self, method: str, path: str, body: object, kind: str, base: str = "api/v1/namespaces/default") -> str:
        """Send a dry run. Return the policy's message after "the agent may", any other error, or "" if it is accepted."""
        response = json.loads(
            self._cluster.run(
                *("curl", "--silent", "--noproxy", "*", "--cacert", self._cluster.directory / "pki/ca.crt"),
                *("-H", f"Authorization: Bearer {self._token}", "-H", f"Content-Type: application/{kind}"),
                *("-X", method, "-d", json.dumps(body)),
                f"{self._server}/{base}/{path}?dryRun=All&fieldManager=pinfold",
            )
        )
        return response.get("message", "").rpartition("the agent may ")[2] if response["kind"] == "Status" else ""

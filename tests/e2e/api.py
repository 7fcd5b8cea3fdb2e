"""A client for the test cluster's API server. Starting kubectl takes too long for hundreds of calls."""

import http.client
import json
import socket
from contextlib import closing
from typing import Any

from tests.e2e.node import POLLING, TIMEOUT_SECONDS, Node
from tests.harness.waiting import wait_until

PODS = "/api/v1/namespaces/default/pods"


class API:
    """Calls the API server through `kubectl proxy`, which ends with the cluster."""

    def __init__(self, cluster: Node) -> None:
        self._socket = cluster.directory / "api.sock"
        if not self._accepts_connections():
            self._socket.unlink(missing_ok=True)
            cluster.run("sh", "-c", f"setsid kubectl proxy --unix-socket={self._socket} > /dev/null 2>&1 &")
            wait_until(self._accepts_connections, "kubectl proxy", **POLLING)

    def request(self, method: str, path: str, body: object = None, *, check: bool = True) -> Any:
        """Return the response. With `check=False`, that of a failed request is its Status object."""
        return json.loads(self.request_text(method, path, body, check=check))

    def request_text(self, method: str, path: str, body: object = None, *, check: bool = True) -> str:
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        with closing(http.client.HTTPConnection("localhost")) as connection:
            connection.sock = self._connect()
            connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": kind})
            response = connection.getresponse()
            text = response.read()
        assert response.status < 300 or not check, text
        return text.decode()

    def _connect(self) -> socket.socket:
        peer = socket.socket(socket.AF_UNIX)
        try:
            peer.settimeout(TIMEOUT_SECONDS)
            peer.connect(str(self._socket))
        except OSError:
            peer.close()
            raise
        return peer

    def _accepts_connections(self) -> bool:
        try:
            self._connect().close()
        except OSError:
            return False
        return True

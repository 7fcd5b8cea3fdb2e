"""The command line's client for the accountant's API, over HTTP, HTTPS or a unix socket."""

from __future__ import annotations

import http.client
import json
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from agent.errors import AgentError, BadInputError
from agent.kube.access import ConnectionSettings, create_tls_client_context
from agent.kube.credentials import Credentials

_TIMEOUT_SECONDS = 30.0
_MAX_BYTES = 256 * 1024 * 1024


class QueueServerError(AgentError):
    """The accountant is unreachable or returned an unexpected response."""

    hint = "check that `pinfold queues serve` is running and listens on this address (queues.api or queues.socket); see its log"


class QueueRequestError(AgentError):
    """The accountant rejected the request with a 4xx status."""

    exit_status = 2


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """The address of an accountant, and the credentials to connect with."""

    target: str  # an http(s) URL, or the path of a unix socket, with or without unix://
    # ca, certificate, key: PEM files for https
    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    token_file: Path | None = None  # contains a bearer token


class QueueClient:
    """A client for one accountant. Each request opens a new connection."""

    def __init__(self, address: ServerAddress) -> None:
        self._address = address

    def get(self, path: str, **query: str) -> str:
        """Send a GET request and return the response body. Raises QueueServerError or QueueRequestError."""
        return self._request("GET", f"{path}?{urlencode(query)}" if query else path, None)

    def post(self, path: str, document: object, **query: str) -> str:
        """Send a POST request with a JSON body and return the response body. Raises the same errors as `get`."""
        return self._request("POST", f"{path}?{urlencode(query)}" if query else path, json.dumps(document).encode())

    def _request(self, method: str, path_and_query: str, body: bytes | None) -> str:
        headers = {**({"Content-Type": "application/json"} if body else {}), **self._authorization_headers()}
        try:
            connection = self._connect()
            try:
                connection.request(method, path_and_query, body, headers)
                response = connection.getresponse()
                text = response.read(_MAX_BYTES).decode("utf-8", errors="replace")
            finally:
                connection.close()
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise QueueServerError(f"{self._address.target}: {error}") from error
        if response.status == 200:
            return text
        details = _parse_error_response(text)
        if 400 <= response.status < 500:
            raise QueueRequestError(f"{self._address.target}: {details['error']}", hint=str(details.get("hint", "")))
        hint = str(details.get("hint", "")) or None  # the default hint is for a server that is not running
        raise QueueServerError(f"{self._address.target}: {response.status} {details['error']}", hint=hint)

    def _authorization_headers(self) -> dict[str, str]:
        address = self._address
        if address.token_file is None:
            return {}
        if not address.target.startswith("https://"):
            raise BadInputError(f"{address.target}: cannot send a token without https", hint="omit --token-file")
        return dict(Credentials(ConnectionSettings(address.target, token_file=address.token_file)).auth_headers())

    def _connect(self) -> http.client.HTTPConnection:
        address = self._address
        url = urlsplit(address.target)
        if url.scheme == "http" and url.hostname:
            return http.client.HTTPConnection(url.hostname, url.port or 80, timeout=_TIMEOUT_SECONDS)
        if url.scheme == "https" and url.hostname:
            context = create_tls_client_context(address.ca)
            if address.certificate is not None:
                context.load_cert_chain(address.certificate, address.key)
            return http.client.HTTPSConnection(url.hostname, url.port or 443, timeout=_TIMEOUT_SECONDS, context=context)
        path = address.target.removeprefix("unix://" if address.target.startswith("unix://") else "unix:")
        if url.scheme not in ("", "unix") or not path:
            raise ValueError("expected http://HOST:PORT, https://HOST:PORT, unix://PATH or the path of a unix socket")
        return _UnixConnection(path)


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=_TIMEOUT_SECONDS)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(_TIMEOUT_SECONDS)
        self.sock.connect(self._path)


def _parse_error_response(body: str) -> dict[str, Any]:
    try:
        document = json.loads(body)
    except ValueError:
        document = None
    return document if isinstance(document, dict) and "error" in document else {"error": body.strip()[:500]}

"""A client of the accountant's API, for the command line: over http, https or a unix socket."""

from __future__ import annotations

import http.client
import json
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from agent.errors import AgentError, BadInputError
from agent.kube.access import Access, client_context
from agent.kube.credentials import Credentials

_TIMEOUT_SECONDS = 30.0
_MAX_BYTES = 256 * 1024 * 1024


class QueueServerError(AgentError):
    """The accountant cannot be asked, or does not answer as it should."""

    hint = "is `pinfold queues serve` running there? look at its log and at queues.api or queues.socket"


class QueueQuestionError(AgentError):
    """The accountant answers that the question is wrong."""

    exit_status = 2


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """Where an accountant answers."""

    target: str  # an http(s) URL, or the path of a unix socket
    # ca, certificate, key: PEM files for https
    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    token_file: Path | None = None  # holds a bearer token


class QueueClient:
    """Asks one server; every question is a connection of its own."""

    def __init__(self, address: ServerAddress) -> None:
        self._address = address

    def get(self, path: str, **query: str) -> str:
        """The answer's text. Raises QueueServerError, QueueQuestionError."""
        return self._ask("GET", f"{path}?{urlencode(query)}" if query else path, None)

    def post(self, path: str, document: object, **query: str) -> str:
        """As `get`, with a JSON body."""
        return self._ask("POST", f"{path}?{urlencode(query)}" if query else path, json.dumps(document).encode())

    def _ask(self, method: str, target: str, body: bytes | None) -> str:
        headers = {**({"Content-Type": "application/json"} if body else {}), **self._authorization()}
        try:
            connection = self._connect()
            try:
                connection.request(method, target, body, headers)
                answer = connection.getresponse()
                text = answer.read(_MAX_BYTES).decode("utf-8", errors="replace")
            finally:
                connection.close()
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise QueueServerError(f"{self._address.target}: {error}") from error
        if answer.status == 200:
            return text
        told = _told(text)
        if 400 <= answer.status < 500:
            raise QueueQuestionError(f"{self._address.target}: {told['error']}", hint=str(told.get("hint", "")))
        hint = str(told.get("hint", "")) or None  # it has answered, so it runs there
        raise QueueServerError(f"{self._address.target}: {answer.status} {told['error']}", hint=hint)

    def _authorization(self) -> dict[str, str]:
        address = self._address
        if address.token_file is None:
            return {}
        if not address.target.startswith("https://"):
            raise BadInputError(f"{address.target}: a token is sent only over https", hint="omit --token-file")
        return dict(Credentials(Access(address.target, token_file=address.token_file)).headers())

    def _connect(self) -> http.client.HTTPConnection:
        address = self._address
        url = urlsplit(address.target)
        if url.scheme == "http" and url.hostname:
            return http.client.HTTPConnection(url.hostname, url.port or 80, timeout=_TIMEOUT_SECONDS)
        if url.scheme == "https" and url.hostname:
            context = client_context(address.ca)
            if address.certificate is not None:
                context.load_cert_chain(address.certificate, address.key)
            return http.client.HTTPSConnection(url.hostname, url.port or 443, timeout=_TIMEOUT_SECONDS, context=context)
        if url.scheme:
            raise ValueError("give http://HOST:PORT, https://HOST:PORT or the path of a socket")
        return _UnixConnection(address.target)


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=_TIMEOUT_SECONDS)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(_TIMEOUT_SECONDS)
        self.sock.connect(self._path)


def _told(text: str) -> dict[str, Any]:
    try:
        document = json.loads(text)
    except ValueError:
        document = None
    return document if isinstance(document, dict) and "error" in document else {"error": text.strip()[:500]}

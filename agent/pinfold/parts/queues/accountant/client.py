"""The command line's requests to the accountant's API, over HTTP, HTTPS or a unix socket."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from pinfold.errors import AgentError, BadInputError
from pinfold.support.kube.access import AccessConfigError, AccessError, ConnectionSettings
lazy from pinfold.support.kube.client import HTTPClient  # a command that reads files does not need urllib3

_TIMEOUT_SECONDS = 30.0
_MAX_BYTES = 256 * 1024 * 1024
_EXPECTED_ADDRESS = "expected http://HOST:PORT, https://HOST:PORT, unix://PATH or the path of a unix socket"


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
        return self._request("GET", path, query, b"")

    def post(self, path: str, document: object, **query: str) -> str:
        """Send a POST request with a JSON body and return the response body. Raises the same errors as `get`."""
        return self._request("POST", path, query, json.dumps(document).encode())

    def _request(self, method: str, path: str, query: Mapping[str, str], body: bytes) -> str:
        target = self._address.target
        client = HTTPClient(_build_connection_settings(self._address))
        try:
            reply = client.request_json(method, path, query, body, limit=_MAX_BYTES)
        except AccessError as error:  # its hint is about the agent's configuration
            raise QueueServerError(str(error)) from error
        finally:
            client.disconnect()
        text = reply.body.decode("utf-8", errors="replace")
        if reply.status == 200:
            return text
        details = _parse_error_response(text)
        if 400 <= reply.status < 500:
            raise QueueRequestError(f"{target}: {details['error']}", hint=str(details.get("hint", "")))
        hint = str(details.get("hint", "")) or None  # the default hint is for a server that is not running
        raise QueueServerError(f"{target}: {reply.status} {details['error']}", hint=hint)


def _build_connection_settings(address: ServerAddress) -> ConnectionSettings:
    """Raises QueueServerError for an invalid address, and BadInputError for a token without https."""
    target = address.target
    if address.token_file is not None and not target.startswith("https://"):
        raise BadInputError(f"{target}: cannot send a token without https", hint="omit --token-file")
    try:
        url = urlsplit(target)
        if url.scheme not in ("", "unix"):
            return ConnectionSettings(
                f"{url.scheme}://{url.netloc}",
                ca_file=address.ca,
                token_file=address.token_file,
                client_certificate=address.certificate,
                client_key=address.key,
                timeout_seconds=_TIMEOUT_SECONDS,
                proxy="",
                allows_remote_http=True,
            )
    except (ValueError, AccessConfigError) as error:
        raise QueueServerError(f"{target}: {_EXPECTED_ADDRESS}") from error
    if not (path := target.removeprefix("unix:").removeprefix("//") if url.scheme else target):
        raise QueueServerError(f"{target}: {_EXPECTED_ADDRESS}")
    return ConnectionSettings("http://localhost", socket_path=path, timeout_seconds=_TIMEOUT_SECONDS, proxy="")


def _parse_error_response(body: str) -> dict[str, Any]:
    try:
        document = json.loads(body)
    except ValueError:
        document = None
    return document if isinstance(document, dict) and "error" in document else {"error": body.strip()[:500]}

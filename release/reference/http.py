"""api.md: sample responses from the accountant's real request handlers."""

import json
from contextlib import closing
from urllib.parse import parse_qsl

from pinfold.parts.queues.accountant.api import QueueAPI
from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.status.series import Counters
from pinfold.support.servers.routes import Request
from release.reference import samples
from release.reference.markdown import blocks, fenced

_WIDTH = 116
_REQUESTS: tuple[tuple[str, object], ...] = (  # (target, body); a request without a body is a GET
    ("/v1/queues", None),
    ("/v1/nodes", None),
    ("/v1/check-resize", {"pod": "shop/db", "set": {"main.cpu": "8"}}),
    ("/v1/reclaim", {"queue": "team-a", "resources": {"cpu": 1000}}),
    ("/v1/queue?name=team-b", None),
)


def regions() -> dict[str, str]:
    """Return the generated regions of the page."""
    service = samples.accountant()
    with closing(QueueAPI(QueueQueries(service), service, Counters(QUEUE_SERIES))) as api:
        return {"samples": blocks(*(_exchange(api, target, body) for target, body in _REQUESTS))}


def _exchange(api: QueueAPI, target: str, body: object) -> str:
    path, _, query = target.partition("?")
    if body is None:
        title, response = f"`GET {target}`", api.read_routes()[path](Request(path, dict(parse_qsl(query))))
    else:
        text = json.dumps(body)
        title = f"`POST {target}` with `{text}`"
        response = api.query_routes()[path].route(Request(path, method="POST", body=text.encode()))
    return blocks(f"{title} returns status {int(response.status)}:", fenced("json", _format(json.loads(response.body))))


def _format(value: object, indent: str = "") -> str:
    """Format JSON with indentation, but keep each object or list on one line if it fits."""
    flat, inner = json.dumps(value), indent + "  "
    if len(indent) + len(flat) <= _WIDTH - 20:  # leaves room for the key
        return flat
    if isinstance(value, dict):
        members = (f"{inner}{json.dumps(key)}: {_format(each, inner)}" for key, each in value.items())
        return "{\n" + ",\n".join(members) + f"\n{indent}}}"
    if isinstance(value, list):
        return "[\n" + ",\n".join(inner + _format(each, inner) for each in value) + f"\n{indent}]"
    return flat

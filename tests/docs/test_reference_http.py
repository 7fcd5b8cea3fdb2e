"""Compares the endpoint tables of docs/reference/api.md with the routes of real servers, in both directions."""

import http.client
import re
from contextlib import closing

from pinfold.config.schema import QueuesSection
from pinfold.parts.queues.accountant.api import QueueAPI
from pinfold.parts.queues.accountant.forwarding import LEDGER_PATH, REVIEW_PATH
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.accountant.server import QueueServer
from pinfold.parts.queues.accountant.webhook import PATH as WEBHOOK_PATH
from pinfold.support.servers.loop import ServingLoop
from tests.docs.pages import ROOT, fenced
from tests.harness.agents import running
from tests.harness.certificates import make_ca, make_pair
from tests.harness.ports import reserve_port
from tests.parts.queues.accountant.clusters import trusting

PAGE = ROOT / "docs/reference/api.md"
HEALTH = {"/livez", "/healthz", "/readyz"}


def documented(heading, method):
    """Return the paths that a section of the page lists for a method."""
    section = PAGE.read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    return set(re.findall(rf"^\| `{method} (/\S*)` \|", section, re.MULTILINE))


def request(port, method, path, context=None):
    """Send a request to a loopback port, and return the status and the body."""
    kind = http.client.HTTPConnection if context is None else http.client.HTTPSConnection
    with closing(
        kind("127.0.0.1", port, timeout=30, **({} if context is None else {"context": context}))
    ) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def get_paths(port, context=None):
    """Return the GET paths of a server, which its 404 response lists."""
    status, text = request(port, "GET", "/missing", context)
    assert status == 404
    return {word.rstrip(",") for word in text.split() if word.startswith("/")}


def test_agent_serves_exactly_the_documented_endpoints(tmp_path):
    private, public = reserve_port(), reserve_port()
    with running(tmp_path, http={"port": private}, metrics={"port": public}):
        assert documented("Health checks", "GET") == HEALTH
        assert get_paths(private) == documented("Agent", "GET") | HEALTH
        assert get_paths(public) == {"/metrics", *HEALTH}
        assert request(private, "GET", "/explain?pod=default/missing")[0] == 404
        assert request(private, "POST", "/")[0] == 405
        (sample,) = fenced(PAGE, "console")
        assert request(private, "GET", "/livez?verbose") == (200, sample.partition("\n")[2])


def test_accountant_and_webhook_serve_exactly_the_documented_endpoints(tmp_path):
    ca = make_ca(tmp_path, "ca")
    pair = make_pair(ca, tmp_path, "server", "server")
    tls = {"certificate": str(pair.certificate), "key": str(pair.key), "clientCA": str(ca.certificate)}
    port, webhook = reserve_port(), reserve_port()
    section = QueuesSection.model_validate({"api": {"port": port, **tls}, "webhook": {"port": webhook, **tls}})
    client = make_pair(ca, tmp_path, "client", "client")
    context = trusting(ca.certificate, (client.certificate, client.key))
    with ServingLoop() as loop, QueueServer(section, loop) as server:
        assert get_paths(port, context) | {LEDGER_PATH} == documented("Queue accountant", "GET") | HEALTH
        with closing(QueueAPI(QueueQueries(server.service), server.service, server.counters)) as api:
            posts = {*api.query_routes(), *api.write_routes()}
        assert posts | {REVIEW_PATH} == documented("Queue accountant", "POST")
        assert {request(port, "POST", path, context)[0] for path in posts} == {400}  # the body is empty
        assert get_paths(webhook, context) == documented("Resize webhook", "GET") | HEALTH
        assert documented("Resize webhook", "POST") == {WEBHOOK_PATH}
        assert request(webhook, "POST", WEBHOOK_PATH, context)[0] == 400

"""Tests of API authorization, for tokens with RBAC and for certificates with configured permissions."""

import grpc
import pytest
from pydantic import ValidationError

from pinfold.config.schema import QueuesSection
from pinfold.errors import BadInputError
from pinfold.parts.queues.accountant.client import QueueClient, ServerAddress
from pinfold.parts.queues.accountant.forwarding import LEDGER_PATH, REVIEW_PATH
from pinfold.parts.queues.accounting.node_report import encode_report
from pinfold.proto import queues_v1_pb2 as v1
from pinfold.proto.queues_v1_pb2_grpc import QueuesStub
from tests.harness.certificates import make_pair
from tests.parts.queues.accountant.api_server import token
from tests.parts.queues.accountant.clusters import report
from tests.parts.queues.accountant.deployment import deployed, growth

CALLS = {
    "read": ("/v1/queues", None),
    "page": ("/", None),
    "ask": ("/v1/check-resize", {"pod": "prod/p0", "set": {"c.cpu": "2"}}),
    "metrics": ("/metrics", None),
    "report n1": ("/v1/reports", encode_report(report(1, {}))),
    "report n2": ("/v1/reports", encode_report(report(1, {}, node_name="n2"))),
    "release": ("/v1/release", {"node": "n2"}),
    "review": (REVIEW_PATH, growth("p0")),
    "ledger": (LEDGER_PATH, None),
}
READS = {"read", "page", "ask"}


def permitted_requests(site, replica, **credentials):
    assert site.call(replica, "/livez", **credentials)[0] == 200
    statuses = {name: site.call(replica, *call, **credentials)[0] for name, call in CALLS.items()}
    return {name for name, status in statuses.items() if status not in (401, 403)}


@pytest.fixture(scope="module")
def with_tokens(tmp_path_factory):
    with deployed(tmp_path_factory.mktemp("tokens")) as site:
        site.api.rules |= {"relay": {"create reports"}, "admin": {"delete reports"}, "prometheus": {"get /metrics"}}
        yield site, site.start("a", auth={"kubernetes": True, "protectMetrics": True})


@pytest.mark.long
@pytest.mark.parametrize(
    ("bearer", "expected"),
    [
        ("", set()),
        ("invalid", set()),
        (token("tenant", "n1"), set()),
        (token("agent", "n1"), {"report n1"}),
        (token("agent"), set()),
        (token("agent", "n1", "api"), set()),
        (token("reader", "n1"), READS),
        (token("relay"), {"report n1", "report n2"}),
        (token("admin"), {"release"}),
        (token("prometheus", audience="api"), {"metrics"}),
        (token("prometheus"), {"metrics"}),
        (token("pinfold-queues", audience="api"), {"metrics"}),
        (token("pinfold-queues"), set(CALLS)),
    ],
)
def test_token_permissions_follow_rbac(with_tokens, bearer, expected):
    assert permitted_requests(*with_tokens, token=bearer) == expected


@pytest.mark.long
def test_forbidden_response_names_the_missing_rbac_rule(with_tokens):
    site, replica = with_tokens
    assert "allow `get queues.queues.pinfold.dev` in a ClusterRole" in site.call(replica, "/", token=token("tenant"))[1]


@pytest.mark.long
def test_only_cached_tokens_are_accepted_during_api_server_outage(with_tokens):
    site, replica = with_tokens
    assert site.call(replica, "/v1/nodes", token=token("reader"))[0] == 200
    site.api.reviews_fail = True
    try:
        assert site.call(replica, "/v1/nodes", token=token("reader"))[0] == 200
        assert site.call(replica, "/v1/nodes", token=token("reader", "n7"))[0] == 503
    finally:
        site.api.reviews_fail = False
    assert site.call(replica, "/v1/nodes", token=token("reader", "n7"))[0] == 200


@pytest.mark.long
@pytest.mark.parametrize(("bearer", "code"), [("", "UNAUTHENTICATED"), (token("agent", "n1"), "PERMISSION_DENIED")])
def test_grpc_requires_the_permission_to_read(with_tokens, bearer, code):
    site, replica = with_tokens
    trust = grpc.ssl_channel_credentials(site.ca.certificate.read_bytes())
    with (
        grpc.secure_channel(f"127.0.0.1:{replica.grpc_port}", trust) as channel,
        pytest.raises(grpc.RpcError, match=code),
    ):
        QueuesStub(channel).ListQueues(
            v1.ListQueuesRequest(), metadata=[("authorization", f"Bearer {bearer}")], timeout=30
        )


@pytest.mark.long
def test_the_command_line_client_sends_a_token_over_https_only(with_tokens, tmp_path):
    site, replica = with_tokens
    (file := tmp_path / "token").write_text(token("reader") + "\n")
    address = ServerAddress(f"https://127.0.0.1:{replica.api_port}", site.ca.certificate, token_file=file)
    assert "n1" in QueueClient(address).get("/v1/nodes")
    with pytest.raises(BadInputError, match="cannot send a token without https"):
        QueueClient(ServerAddress(f"http://127.0.0.1:{replica.api_port}", token_file=file)).get("/v1/nodes")


@pytest.mark.long
@pytest.mark.parametrize(
    ("auth", "dashboard", "kubelet"),
    [
        ({"users": {"dashboard": ["read"]}}, READS, {"report n1"}),
        (None, READS | {"report n1", "report n2", "release"}, READS | {"report n1"}),
    ],
    ids=["configured", "without auth"],
)
def test_certificate_permissions_follow_configuration(tmp_path, auth, dashboard, kubelet):
    with deployed(tmp_path) as site:
        authority = {"clientCA": str(site.ca.certificate)}
        replica = site.start("a", duration=None, auth=auth, api=authority, grpc={})
        ignored = {"review", "ledger"}  # these exist only with lease.forward
        assert permitted_requests(site, replica) - ignored == {"metrics"}
        for name, expected in (("dashboard", dashboard), ("system:node:n1", kubelet)):
            pair = make_pair(site.ca, tmp_path, name.replace(":", "-"), name)
            assert permitted_requests(site, replica, certificate=pair) - ignored == expected | {"metrics"}


TLS = {"certificate": "c", "key": "k"}
FORWARD = {"ledger": True, "stateDirectory": "s", "lease": {"forward": {"tokenFile": "t"}}}


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"auth": {"kubernetes": True}}, "auth: api needs certificate and key"),
        ({"auth": {}, "api": TLS}, "either clientCA or auth.kubernetes"),
        ({"auth": {"kubernetes": True}, "api": TLS, "grpc": {"port": 1}}, "auth: grpc needs certificate"),
        ({"auth": {"users": {"a": ["write"]}}}, "reportAnyNode"),
        ({**FORWARD, "apiserver": True}, "lease.forward: api needs certificate"),
        ({**FORWARD, "api": {**TLS, "clientCA": "a"}}, "lease.forward: requires watching pods in the API server"),
        ({**FORWARD, "lease": {"forward": {}}}, "set tokenFile or clientCertificateFile"),
        ({"webhook": {"knownPodsOnly": True}}, "knownPodsOnly: requires watching pods in the API server"),
    ],
)
def test_rejects_configuration_with_unauthenticated_port(section, message):
    with pytest.raises(ValidationError, match=message):
        QueuesSection.model_validate(section)


@pytest.mark.parametrize(
    ("section", "has_ledger", "checks_known_pods_only"),
    [
        ({}, False, False),
        ({"stateDirectory": "s"}, True, False),
        ({"stateDirectory": "s", "apiserver": True}, True, True),
        ({"stateDirectory": "s", "apiserver": True, "webhook": {"knownPodsOnly": False}}, True, False),
        ({"stateDirectory": "s", "apiserver": True, "ledger": False}, False, False),
    ],
)
def test_defaults_are_as_strict_as_the_chart_wherever_they_can_be(section, has_ledger, checks_known_pods_only):
    found = QueuesSection.model_validate(section)
    assert (bool(found.ledger), found.checks_known_pods_only) == (has_ledger, checks_known_pods_only)
    assert not found.failOpen

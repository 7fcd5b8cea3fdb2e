"""The listener of the section `metrics`: metrics and health for any client, and nothing else."""

import http.client
from collections.abc import Iterator
from pathlib import Path

import pytest
from pydantic import ValidationError

from pinfold.config.schema import Config
from tests.harness.agents import PATIENCE_SECONDS, Agent, pod_text, running
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with running(
        tmp_path_factory.mktemp("agent"), http={"port": reserve_port()}, metrics={"port": reserve_port()}
    ) as agent:
        agent.manifest("payroll", pod_text("payroll", "2"))
        agent.until_pod("payroll")
        yield agent


def get(agent: Agent, section: str, path: str, host: str = "localhost") -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", agent.config[section]["port"], timeout=PATIENCE_SECONDS)
    try:
        connection.request("GET", path, headers={"Host": host})
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("path", ["/metrics", "/livez", "/readyz?verbose", "/healthz"])
def test_serves_clients_that_use_the_pod_address(agent: Agent, path: str) -> None:
    status, text = get(agent, "metrics", path, host="10.244.0.7:9560")
    assert status == 200
    assert "payroll" not in text
    assert get(agent, "http", path, host="10.244.0.7:9557")[0] == 421


@pytest.mark.parametrize("path", ["/", "/live", "/explain?pod=payroll"])
def test_status_page_is_only_on_the_private_listener(agent: Agent, path: str) -> None:
    assert get(agent, "metrics", path)[0] == 404
    assert "payroll" in get(agent, "http", path)[1]


def test_failed_health_check_is_listed_without_its_reason(tmp_path: Path) -> None:
    with running(tmp_path, http={"port": reserve_port()}, metrics={"port": reserve_port()}) as agent:
        agent.manifests.rmdir()
        agent.manifests.write_text("not a directory")
        wait_until(lambda: get(agent, "metrics", "/readyz")[0] == 503, agent.log)
        assert "[-]manifests failed\n" in get(agent, "metrics", "/readyz")[1]
        assert str(agent.manifests) in get(agent, "http", "/readyz")[1]


def test_works_with_the_status_page_disabled(tmp_path: Path) -> None:
    with running(tmp_path, metrics={"port": reserve_port()}) as agent:
        assert "pinfold_ready 1" in get(agent, "metrics", "/metrics")[1]


def test_rejects_metrics_port_equal_to_status_page_port() -> None:
    with pytest.raises(ValidationError, match=r"metrics\.port: 9557 is already used by http\.port"):
        Config.model_validate({"metrics": {"address": "0.0.0.0", "port": 9557}})

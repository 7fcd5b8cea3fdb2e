"""A pod stays rejected while others come and go: each reason is logged and counted once, and the newest is shown."""

import json
import re
import urllib.request
from pathlib import Path

from tests.harness.agents import PATIENCE_SECONDS, Agent, pod_text, running
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until


def logged_rejection_reasons(agent: Agent) -> list[str]:
    """Return the logged rejection reasons of pod c, in order."""
    lines = [json.loads(line) for line in agent.log().splitlines()]
    return [each["reason"] for each in lines if each["event"] == "refused" and each["pod"] == "default/c"]


def wait_for_rejection(agent: Agent, reasons: list[str]) -> None:
    wait_until(lambda: logged_rejection_reasons(agent) == reasons, lambda: logged_rejection_reasons(agent))


def rejection_counts(agent: Agent) -> dict[str, float]:
    """Return the rejection counts from the agent's metrics, by reason."""
    url = f"http://127.0.0.1:{agent.config['http']['port']}/metrics"
    with urllib.request.urlopen(url, timeout=PATIENCE_SECONDS) as answer:
        text = answer.read().decode()
    found = re.findall(r'^pinfold_admission_rejections_total\{reason="(.*)"\} (.*)$', text, re.M)
    return {reason: float(value) for reason, value in found if float(value)}


def wait_for_rejection_reason(agent: Agent, reason: str) -> str:
    """Wait until pod c is the only rejected pod and has this reason, then return its UID."""
    (refused,) = agent.until(lambda status: [each["reason"] for each in status["refused"]] == [reason])["refused"]
    uid: str = refused["uid"]
    return uid


def test_alternating_rejection_reasons_are_each_logged_once(tmp_path: Path) -> None:
    """Pod c requests 20 of 31 CPUs. Pod `own` leaves too few free CPUs; pod `mixed` leaves too little allocatable CPU."""
    with running(tmp_path, http={"port": reserve_port()}) as agent:
        agent.manifest("own", pod_text("own", "12"))
        agent.until_pod("own")
        agent.manifest("c", pod_text("c", "20"))
        uids = {wait_for_rejection_reason(agent, "UnexpectedAdmissionError")}
        for _ in range(3):
            agent.manifest("mixed", pod_text("mixed", "12500m"))
            agent.until_pod("mixed")
            agent.remove("own")
            uids.add(wait_for_rejection_reason(agent, "OutOfcpu"))
            agent.manifest("own", pod_text("own", "12"))
            agent.until_pod("own")
            agent.remove("mixed")
            agent.until(lambda status: [pod["name"] for pod in status["pods"]] == ["own"])
            uids.add(wait_for_rejection_reason(agent, "UnexpectedAdmissionError"))
        wait_for_rejection(agent, ["UnexpectedAdmissionError", "OutOfcpu"])
        assert rejection_counts(agent) == {"UnexpectedAdmissionError": 1, "OutOfcpu": 1}
        assert len(uids) == 1

        agent.manifest("c", pod_text("c", "21"))
        agent.until(lambda status: status["refused"][0]["uid"] not in uids)
        wait_for_rejection(agent, ["UnexpectedAdmissionError", "OutOfcpu", "UnexpectedAdmissionError"])
        agent.remove("own")
        agent.until_pod("c")

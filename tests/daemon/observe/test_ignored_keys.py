"""A running agent shows the labels and annotations of its Kubernetes pods that have no effect."""

import threading
from urllib.request import urlopen

import pytest

from tests.harness.agents import running
from tests.harness.ports import reserve_port
from tests.support.kube.servers import event, pod, pod_list, served

ADVICE = "move pinfold.dev/cpu-preferences to metadata.annotations"


@pytest.mark.long
def test_misplaced_key_is_shown_until_it_is_removed(tmp_path):
    removed, over, port = threading.Event(), threading.Event(), reserve_port()
    labelled = pod("web", metadata={"labels": {"pinfold.dev/cpu-preferences": "whole-cores"}})

    def answer(asked, to):
        if not asked.watch:
            to.json(pod_list(labelled))
            return
        to.open()
        removed.wait()
        to.send(
            event("MODIFIED", pod("web", 2, metadata={"creationTimestamp": labelled["metadata"]["creationTimestamp"]}))
        )
        over.wait()

    with served(answer) as server:
        sources = {"manifests": None, "apiserver": {"url": server.url}}
        try:
            with running(tmp_path, sources=sources, node={"name": "n1"}, http={"port": port}) as agent:
                status = agent.until_pod("web")
                assert (status["ready"], [ADVICE in problem for problem in status["problems"]]) == (True, [True])
                assert ADVICE in agent.control.call("explain", {"pod": "default/web"})["pods"][0]["text"]
                with urlopen(f"http://127.0.0.1:{port}/") as page:
                    assert ADVICE in page.read().decode()
                removed.set()
                agent.until(lambda status: not status["problems"])
        finally:
            removed.set()
            over.set()

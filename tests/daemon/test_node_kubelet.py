"""A running agent follows the settings of a kubelet that starts after it."""

from __future__ import annotations

from tests.agents import pod_text, running
from tests.kube.servers import pod_list, served
from tests.waiting import wait_until


def test_kubelet_that_starts_later_is_located_when_its_pods_can_be_read(tmp_path):
    settings = {}

    def kubelet(asked, to):
        if not settings:
            to.raw(b"starting", 503)
        else:
            to.json({"kubeletconfig": settings} if asked.path == "/configz" else pod_list())

    def capacity():
        return agent.control.call("explain", {"manifest": "\n---\n".join(pod_text(name) for name in "ab")})["pods"]

    with (
        served(kubelet) as server,
        running(tmp_path, sources={"manifests": None, "kubelet": {"url": server.url, "periodSeconds": 0.5}}) as agent,
    ):
        agent.until_logged("503")
        assert [each["json"]["admitted"] for each in capacity()] == [True, True]
        settings["maxPods"] = 1
        wait_until(lambda: [each["json"]["admitted"] for each in capacity()] == [True, False])

"""A running agent follows the settings of a kubelet that starts after it."""

from pinfold.config.load import load
from pinfold.config.resolve.kubelet.settings import KubeletWatch, discover_kubelet
from tests.config.kubelet import layouts
from tests.config.kubelet.layouts import Host
from tests.harness.agents import pod_text, running
from tests.harness.waiting import wait_until
from tests.support.kube.servers import pod_list, served


def test_kubelet_settings_are_discovered_when_kubelet_starts_late(tmp_path):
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


def test_last_kubelet_settings_are_kept_when_they_become_unreadable(tmp_path):
    host, changes = Host(tmp_path), []
    layouts.talos(host)
    config = load(host.file()).config
    watch = KubeletWatch(config, discover_kubelet(config), lambda: changes.append(watch.kubelet.settings))
    file = host.root / "etc/kubernetes/kubelet.yaml"
    file.unlink()
    watch.locate()
    file.write_text(layouts.document({"maxPods": 7}))
    watch.locate()
    assert [each.node for each in changes] == [{"maxPods": 7}]

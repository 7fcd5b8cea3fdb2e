"""The status page marks CPUs that are neither free nor in use, and links to the queue page and back."""

import re
from urllib.request import urlopen

from pinfold.model.cpuset import CPUSet
from tests.harness.agents import pod_text, running
from tests.harness.html_outline import Outline
from tests.harness.ports import reserve_port


def fetch(url):
    with urlopen(url) as response:
        return Outline(response.read().decode())


def find_cpus(page, css_class):
    squares = (attributes for _, attributes in page.elements if "data-cpu" in attributes)
    return CPUSet.of(int(square["data-cpu"]) for square in squares if css_class in square["class"].split())


def test_page_marks_idle_siblings_and_cpus_of_a_resize_and_links_to_the_queue_page(tmp_path):
    ports = reserve_port(), reserve_port()
    node_page, queue_page = (f"http://127.0.0.1:{port}/" for port in ports)
    queues = {"enabled": True, "api": {"port": ports[1]}}
    with running(tmp_path, http={"port": ports[0]}, queues=queues) as agent:
        annotation = "metadata:\n  annotations: {pinfold.dev/cpu-preferences: one-thread-per-core}"
        agent.manifest("batch", pod_text("batch", "24").replace("metadata:", annotation))
        agent.manifest("db", pod_text("db", "4"))
        agent.until(lambda status: len(status["pods"]) == 2)
        agent.manifest("db", pod_text("db", "8"))
        status = agent.until(lambda status: any(pod["reservation"] for pod in status["pods"]))
        batch, db = sorted(status["pods"], key=lambda pod: pod["name"])
        page = fetch(node_page)
        assert find_cpus(page, "idle") == CPUSet.parse(batch["containers"][0]["idleCpus"])
        assert find_cpus(page, "awaited") == CPUSet.parse(db["reservation"]["cpus"])
        assert re.findall(r"CPUs: (\d+) of 16 free", page.text) == ["0", "0"]
        assert ("a", {"href": queue_page}) in page.elements
        assert ("a", {"href": node_page}) in fetch(queue_page).elements

"""The status page in a real browser, from a real agent."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet
from tests.harness.agents import Agent, pod_text, running
from tests.harness.ports import reserve_port
from tests.status.browser import Browser, browsing, missing
from tests.topology.sysfs.sysfs_tree import regular, write_tree

pytestmark = pytest.mark.real

_OWNERS = """
const owners = {};
for (const square of document.querySelectorAll('rect.cpu'))
  owners[square.dataset.cpu] = square.querySelector('title').textContent.split('\\n').pop();
return owners;
"""
_LIT = (
    "return [...document.querySelectorAll('rect.lit')].map(square => Number(square.dataset.cpu)).sort((a, b) => a - b)"
)
_TEXT = "return document.querySelector('main').innerText"


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    with running(tmp_path, http={"port": reserve_port()}) as agent:
        yield agent


@pytest.fixture
def browser(agent: Agent, tmp_path: Path) -> Iterator[Browser]:
    if why := missing():
        pytest.skip(why)
    with browsing(tmp_path) as browser:
        yield browser


def address(agent: Agent) -> str:
    return f"http://127.0.0.1:{agent.config['http']['port']}/"


def test_every_cpu_shows_its_owner_without_console_errors(agent: Agent, browser: Browser) -> None:
    agent.manifest("db", pod_text("db", "4"))
    agent.manifest("web", pod_text("web"))
    agent.until(lambda status: len(status["pods"]) == 2)
    browser.open(address(agent))
    owners = {int(cpu): owner for cpu, owner in browser.run(_OWNERS).items()}
    held = CPUSet.parse(agent.cpus()["db"])
    assert set(owners) == set(range(32))
    assert {cpu for cpu, owner in owners.items() if owner == "default/db: exclusive, container main"} == set(held)
    assert owners[0] == "reserved for the system"
    assert {owner for cpu, owner in owners.items() if cpu not in held and cpu} == {"shared pool"}
    assert browser.complaints() == []


def test_hovering_container_highlights_its_cpus(agent: Agent, browser: Browser) -> None:
    agent.manifest("db", pod_text("db", "4"))
    agent.until_pod("db")
    browser.open(address(agent))
    held = list(CPUSet.parse(agent.cpus()["db"]))
    browser.hover(".pods tr[data-cpus] td")
    assert browser.run(_LIT) == held
    browser.hover("h1")
    assert browser.run(_LIT) == []
    browser.hover(f"rect.cpu[data-cpu='{held[0]}']")
    assert browser.run(_LIT) == held
    browser.run("document.querySelector('.pods tr[data-cpus]').focus()")
    assert browser.run(_LIT) == held


def test_page_keeps_updating_after_agent_restart(agent: Agent, browser: Browser) -> None:
    browser.open(address(agent))
    browser.run("window.sameDocument = true")
    agent.manifest("late", pod_text("late", "2"))
    browser.until(f"{_TEXT}.includes('default/late')")
    agent.manifest("huge", pod_text("huge", "200"))
    text = browser.until(_TEXT, lambda text: "Rejected pods (1)" in text)
    assert "default/huge" in text
    assert "needs 200 exclusive CPUs" in text
    assert browser.complaints() == []

    agent.kill()
    browser.until("return document.getElementById('link').textContent", lambda text: "agent unreachable" in text)
    agent.remove("late")
    agent.start()
    agent.until(lambda status: not status["pods"])
    browser.until(f"return !({_TEXT.removeprefix('return ')}).includes('default/late')")
    browser.until("return document.getElementById('link').textContent === 'live'")
    assert browser.run("return window.sameDocument") is True


def test_rejected_pod_links_to_its_explanation(agent: Agent, browser: Browser) -> None:
    agent.manifest("a", pod_text("a", "20"))
    agent.until_pod("a")
    agent.manifest("b", pod_text("b", "20"))
    agent.until(lambda status: len(status["refused"]) == 1)
    browser.open(address(agent))
    browser.run("document.querySelector('.refusal a').click()")
    text = browser.until(_TEXT, lambda text: "Admission of default/b" in text)
    assert "would fit after deleting any one of: default/a" in text
    assert "NUMA 1: " in text
    assert browser.complaints() == []


def test_manifest_text_is_escaped(agent: Agent, browser: Browser) -> None:
    hostile = "<img src=x onerror=document.title=1><script>document.title=2</script>"
    agent.manifest("bad", f"apiVersion: v1\nkind: Pod\nmetadata: {{name: '{hostile}'}}\nspec: {{containers: []}}\n")
    agent.until(lambda status: bool(status["problems"] or status["refused"]))
    browser.open(address(agent))
    assert "onerror" in browser.run(_TEXT)
    assert browser.run("return document.querySelectorAll('main img, main script').length") == 0
    assert browser.run("return document.title").endswith("pinfold")
    assert browser.complaints() == []


def test_page_fits_phone_without_horizontal_scrolling(agent: Agent, tmp_path: Path) -> None:
    if why := missing():
        pytest.skip(why)
    agent.manifest("db", pod_text("db", "4"))
    agent.until_pod("db")
    with browsing(tmp_path, width=500) as browser:  # the narrowest window that it opens
        browser.open(address(agent))
        widths = browser.run("return [document.documentElement.scrollWidth, window.innerWidth]")
        assert widths[0] <= widths[1]


_CUT = """
const sticksOut = (part, cell) => {
  const range = document.createRange();
  range.selectNodeContents(part);
  return range.getBoundingClientRect().right > cell.getBoundingClientRect().right;
};
const starts = [...document.querySelectorAll('.name-start')], pills = [...document.querySelectorAll('.pods .pill')];
return {
  starts: starts.filter(start => start.scrollWidth > start.clientWidth).length,
  ends: starts.filter(start => sticksOut(start.nextSibling, start.closest('th'))).length,
  badges: pills.map(pill => sticksOut(pill, pill.closest('td'))),
};
"""


def test_long_names_keep_their_end_and_badges_are_whole(agent: Agent, browser: Browser) -> None:
    names = [f"recommendation-inference-server-7d9f8b6c5d-{end}" for end in ("x7k2p", "wwmww")]
    for name in names:
        agent.manifest(name, pod_text(name, "2"))
    agent.until(lambda status: len(status["pods"]) == 2)
    agent.manifest(names[0], pod_text(names[0], "64"))
    agent.until(lambda status: any(pod["resize"] == "infeasible" for pod in status["pods"]))
    for width, cut_starts in ((1440, 0), (390, 2)):
        metrics = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        browser.call("POST", "/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": metrics})
        browser.open(address(agent))
        assert browser.run(_CUT) == {"starts": cut_starts, "ends": 0, "badges": [False]}
    assert "main: cpu 2 → 64" in browser.run(_TEXT)


def test_filter_finds_pod_and_highlights_its_cpus(agent: Agent, browser: Browser) -> None:
    agent.manifest("web", "---\n".join(pod_text(f"web-{number}") for number in range(100)))
    agent.manifest("db", "---\n".join(pod_text(f"db-{number}", "2") for number in range(5)))
    agent.until(lambda status: len(status["pods"]) == 105)
    browser.open(address(agent))
    shown = (
        "return [...document.querySelectorAll('table.pods tbody tr')].filter(row => !row.hidden)"
        ".map(row => row.querySelector('th').textContent.trim())"
    )
    browser.until("return !document.querySelector('#find').hidden")
    assert len(browser.run(shown)) == 105
    browser.type("#find input", "db-3")
    assert browser.run(shown) == ["default/db-3"]
    assert browser.run("return document.querySelector('#find output').textContent") == "1 of 105 pods"
    assert browser.run(_LIT) == list(CPUSet.parse(agent.cpus()["db-3"]))
    agent.manifest("more", pod_text("db-30"))  # new content keeps the filter
    browser.until("return document.querySelector('#find output').textContent === '2 of 106 pods'")
    assert browser.run(shown) == ["default/db-3", "default/db-30"]
    assert browser.complaints() == []


def test_shared_pods_expand_for_filter_and_stay_expanded_after_update(agent: Agent, browser: Browser) -> None:
    agent.manifest("web", pod_text("web"))
    agent.until_pod("web")
    browser.open(address(agent))
    is_open = "return document.getElementById('shared-pods').open"
    assert not browser.run(is_open)
    browser.type("#find input", "web")
    assert browser.run(is_open)
    browser.type("#find input", "\ue00c")  # Escape
    assert not browser.run(is_open)
    browser.run("document.querySelector('#shared-pods summary').click()")
    agent.manifest("late", pod_text("late"))
    browser.until(f"{_TEXT}.includes('default/late')")
    assert browser.complaints() == []


@pytest.mark.parametrize(("numa_nodes", "pinned"), [(4, 20), (1, 70)])
def test_large_node_fits_three_screens_with_legible_map(tmp_path: Path, numa_nodes: int, pinned: int) -> None:
    if why := missing():
        pytest.skip(why)
    root = write_tree(tmp_path / "machine", regular(2, numa_nodes, 8 // numa_nodes, 8, 2))
    node = {"root": str(root), "kubeletRoot": str(tmp_path / "kubelet")}
    with running(tmp_path, node=node, http={"port": reserve_port()}) as agent, browsing(tmp_path) as browser:
        agent.manifest("all", "---\n".join(pod_text(f"pod-{n}", "2" if n < pinned else "") for n in range(70)))
        agent.until(lambda status: len(status["pods"]) == 70)
        browser.open(address(agent))
        assert browser.run("return document.documentElement.scrollHeight") <= 3 * 800
        labels = browser.run(
            "return [...document.querySelectorAll('rect.cpu')].map(cpu => [cpu.getBoundingClientRect(), "
            "cpu.nextSibling.getBoundingClientRect()]).map(([cpu, label]) => [cpu.width - label.width, label.height])"
        )
        assert len(labels) == 256
        assert all(spare >= 2 and height >= 12 for spare, height in labels)


def test_pod_name_has_no_gap_on_a_phone(agent: Agent, browser: Browser) -> None:
    agent.manifest("db", pod_text("orders-db-0", "2"))
    agent.until_pod("orders-db-0")
    browser.call("POST", "/window/rect", {"width": 500, "height": 800})
    browser.open(address(agent))
    gap, is_above = browser.run(
        "const start = document.querySelector('.name-start'), box = node => { const range = new Range(); "
        "range.selectNode(node); return range.getBoundingClientRect(); }, text = box(start.lastChild); "
        "return [box(start.nextSibling).left - text.right, start.firstChild.getBoundingClientRect().bottom <= text.top + 3]"
    )
    assert (abs(gap) < 1, is_above) == (True, True)


def test_shared_pool_is_not_cut_on_a_phone(tmp_path: Path) -> None:
    if why := missing():
        pytest.skip(why)
    memory = {"memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}]}
    with running(tmp_path, http={"port": reserve_port()}, **memory) as agent, browsing(tmp_path) as browser:
        agent.manifest("web", pod_text("web", "500m"))
        agent.until_pod("web")
        for width in (390, 320):
            metrics = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
            browser.call("POST", "/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": metrics})
            browser.open(address(agent))
            cell = "const cell = document.querySelector('td.cpus-column');"
            shown = browser.run(f"{cell} return [cell.innerText, cell.scrollWidth > cell.clientWidth]")
            assert shown == ["shared pool", False]

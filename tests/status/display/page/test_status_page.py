import base64
import hashlib
import itertools
import math
import re
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.enforcement.rules.verification import NodeVerification
from pinfold.explain.rules.findings import Finding, FindingKind
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.policies.managers import ManagerConfig, start
from pinfold.status.display.cpu_owners import cpu_owners, pod_colours
from pinfold.status.display.page.status_page import HEADERS, PageContent, render_body, render_explanation, render_page
from pinfold.status.display.page.style import STYLE
from pinfold.status.formats.findings import encode_finding
from pinfold.status.node_view import NodeView
from pinfold.topology.discovery import policy_machine
from pinfold.topology.display.svg import HUES, OWNER_LOOKS, owner_fills
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.agents import TWO_SOCKETS
from tests.harness.html_outline import HOSTILE, Outline
from tests.harness.nodes import GIB, PODS_ON, named, node
from tests.harness.pods import app, sized
from tests.policies.cpu_machines import regular
from tests.status.views import empty_view, exclusive, shared, with_pods

MACHINE = read_topology(TWO_SOCKETS)


def two_sockets(*, scope: str = "pod") -> NodeView:
    config = ManagerConfig(
        cpu_policy="static",
        reserved_cpus=CPUSet.of([0]),
        memory_policy="Static",
        reserved_memory={0: {"memory": GIB}},
        topology_policy="best-effort",
        topology_scope=scope,
        feature_gates=PODS_ON,
    )
    return empty_view(start(policy_machine(MACHINE), config))


def body(view: NodeView) -> str:
    owners = cpu_owners(view.state, view.managers)
    return render_body(PageContent(view.status(), MACHINE, owners, pod_colours(view.state), view.state.pods))


def pod_level(name: str) -> Pod:
    own = "cpu=4 memory=1Gi"
    return named(
        name, app(own, own, name="trainer"), app(name="helper"), resources=sized("cpu=8 memory=2Gi", "cpu=8 memory=2Gi")
    )


def test_cpus_are_colored_by_owner() -> None:
    view = with_pods(two_sockets(), exclusive("db", 4), pod_level("ml"), shared("web"))
    found = Outline(body(view))
    classes = {int(a["data-cpu"]): a["class"].split()[1:] for tag, a in found.elements if "data-cpu" in a}
    colors = pod_colours(view.state)
    own = {cpu for cpu, names in classes.items() if names == [colors["db"]]}
    assert CPUSet.of(own) == view.state.grants.cpu.entries["db"]["main"]
    pooled = CPUSet.of(cpu for cpu, names in classes.items() if names == [colors["ml"], "pooled"])
    slice_ = CPUSet.of(cpu for cpu, names in classes.items() if names == [colors["ml"]])
    assert slice_ == view.state.grants.cpu.entries["ml"]["trainer"]
    assert slice_ | pooled == view.state.grants.cpu.pod_entries["ml"]
    assert [cpu for cpu, names in classes.items() if names == ["reserved"]] == [0]
    assert CPUSet.of(cpu for cpu, names in classes.items() if names == ["shared"]) == CPUSet.of(
        cpu for cpu in view.state.grants.cpu.default if cpu
    )


def test_every_used_color_has_legend_entry_and_css_rule() -> None:
    view = with_pods(two_sockets(), *(exclusive(f"p{n}", 2) for n in range(9)), pod_level("ml"))
    text = body(view)
    legend = text[text.index('class="legend"') : text.index('class="machine"')]
    used = {name for _, names in re.findall(r'class="(cpu) ([^"]+)"', text) for name in names.split()}
    for name in used:
        assert name in legend
        assert f".swatch .{name}" in STYLE


def test_eight_pods_get_eight_distinct_colors() -> None:
    view = with_pods(two_sockets(), *(exclusive(f"p{n}", 1) for n in range(8)))
    assert len(set(pod_colours(view.state).values())) == 8


def test_pod_colors_stay_distinguishable_when_hues_are_reused() -> None:
    view = with_pods(two_sockets(), *(exclusive(f"p{n}", 1) for n in range(31)))
    classes = list(pod_colours(view.state).values())
    assert len(set(classes)) == len(classes) == 31
    hues = [int(name.removeprefix("owner-")) % HUES for name in classes]
    assert all(len(set(hues[start : start + HUES])) == len(hues[start : start + HUES]) for start in range(0, 31, HUES))


def test_every_owner_style_is_distinct() -> None:
    light = owner_fills(".x").partition("@media")[0]
    looks: dict[str, str] = {}
    for selectors, rule in re.findall(r"([^{}]+)\{([^{}]*)\}", light):
        for selector in selectors.split(","):
            looks[selector] = looks.get(selector, "") + rule
    owners = {selector: look for selector, look in looks.items() if ".owner-" in selector}
    assert len(owners) == len(set(owners.values())) == OWNER_LOOKS
    assert all("fill:" in look for look in owners.values())


def convert_to_oklab(color: str) -> list[float]:
    """Return the coordinates of `rrggbb` in Oklab, where a distance approximates the perceived difference."""
    linear = [((byte / 255 + 0.055) / 1.055) ** 2.4 for byte in bytes.fromhex(color)]
    to_cones = ((0.4122, 0.5363, 0.0514), (0.2119, 0.6807, 0.1074), (0.0883, 0.2817, 0.6300))
    to_lab = ((0.2105, 0.7936, -0.0041), (1.9780, -2.4286, 0.4506), (0.0259, 0.7828, -0.8087))
    cones = [math.cbrt(sum(a * b for a, b in zip(row, linear, strict=True))) for row in to_cones]
    return [sum(a * b for a, b in zip(row, cones, strict=True)) for row in to_lab]


@pytest.mark.parametrize("theme", [0, 1], ids=["light", "dark"])
def test_no_two_hues_look_alike(theme: int) -> None:
    fills = re.findall(r"\.owner-\d+[^{}]*\{fill:#(\w{6})", owner_fills(".x").split("@media")[theme])
    assert len(fills) == HUES
    for one, other in itertools.combinations(fills, 2):
        assert math.dist(convert_to_oklab(one), convert_to_oklab(other)) > 0.08, (one, other)


def test_rejection_shows_requested_free_and_allocated_resources() -> None:
    view = with_pods(two_sockets(), exclusive("a", 14), exclusive("b", 12), exclusive("late", 9))
    text = Outline(body(view)).text
    assert "Rejected pods (1)" in text
    assert "needs 9 exclusive CPUs; 5 are free" in text
    second = text[text.index("NUMA node 1") :]
    assert "default/b" in second[: second.index("shared pool (free)")]


def test_rejections_are_compact() -> None:
    view = empty_view(node(regular(64, sockets=2, numa=8), topology_policy="single-numa-node"))
    html = body_without_map(with_pods(view, *(exclusive(f"big-{number}", 9) for number in range(5))))
    section = html[html.index("Rejected pods (5)") :].partition("</section>")[0]
    assert section.count("8 on NUMA 7") == 5, "each message stays available"
    expanded = Outline(
        re.sub(r"<details.*?</details>", "", section.partition('<details id="more-rejections">')[0])
    ).text
    assert expanded.count("needs 9 exclusive CPUs") == 3


def body_without_map(view: NodeView) -> str:
    return render_body(PageContent(view.status(), None, {}, {}, view.state.pods))


@pytest.mark.parametrize(
    ("sizes", "change"),
    [
        ([("cpu=1", "cpu=2"), ("cpu=1", "cpu=3")], "main: cpu limit 2 → 3"),
        (
            [("cpu=1 memory=1Gi", "memory=1Gi"), ("cpu=2 memory=2Gi", "memory=2Gi")],
            "cpu request 1 → 2, memory 1 GiB → 2 GiB",
        ),
        ([("memory=6100Mi", ""), ("memory=6110Mi", "")], "main: memory request 6100 MiB → 6110 MiB"),
        ([("cpu=1", ""), ("cpu=2", ""), ("cpu=2000", "")], "main: cpu request 1 → 2 → 2k"),
    ],
)
def test_active_resize_shows_old_and_new_size(sizes: list[tuple[str, str]], change: str) -> None:
    view = empty_view()
    for requests, limits in sizes:
        view = with_pods(view, named("db", app(requests, limits, name="main"), app(name="idle")))
    text = Outline(body_without_map(view)).text.partition("Active resizes (1)")[2].partition("Pinned pods")[0]
    assert change in text
    assert "idle" not in text


def test_unmet_preferences_are_a_mark_like_the_others() -> None:
    status = with_pods(two_sockets(), exclusive("a", 2), exclusive("b", 2)).status()
    status["pods"][1]["findings"] = [encode_finding(Finding(FindingKind.UNMET_PREFERENCES, "no <b>free core"))]
    html = render_body(PageContent(status, None, {}, {}))
    page = Outline(html)
    assert pod_rows(html) == ["default/b", "default/a"]
    assert "Warnings preferences not met default/b : no <b>free core" in page.text
    assert [each["class"] for _, each in page.elements if each.get("title") == "no <b>free core"] == ["pill warn"]
    assert ["preferences not met" in each["data-words"] for _, each in page.elements if "data-words" in each] == [
        True,
        False,
    ]


def pod_rows(html: str) -> list[str]:
    return [a["data-pod"] for tag, a in Outline(html).elements if tag == "tr" and "data-pod" in a]


def test_pinned_pods_come_first_with_one_row_each_and_shared_pods_are_collapsed() -> None:
    html = body(with_pods(two_sockets(), shared("a-web"), pod_level("ml"), exclusive("db", 2)))
    pinned, _, collapsed = html.partition('<details id="shared-pods">')
    assert pod_rows(pinned) == ["default/db", "default/ml"]
    assert pod_rows(collapsed) == ["default/a-web"]
    assert "Warnings" not in html
    assert "recreate" not in html


def test_node_without_enforcement_says_so_once_and_has_no_unknown_badge() -> None:
    view = with_pods(two_sockets(), exclusive("db", 2), shared("web"))
    status = replace(view, verification=NodeVerification(disabled="enforcement.backend is none")).status()
    html = render_body(PageContent(status, MACHINE, cpu_owners(view.state, view.managers), pod_colours(view.state)))
    assert "Not enforced: no pod is pinned: enforcement.backend is none" in Outline(html).text
    assert "unknown" not in html
    assert 'class="doubt"' not in html


def test_every_warning_badge_has_its_reason_and_pods_with_one_reason_share_a_line() -> None:
    view = with_pods(two_sockets(), exclusive("a", 2), exclusive("b", 2), exclusive("c", 2))
    status = view.status()
    for pod in status["pods"][1:]:
        pod["findings"] = [encode_finding(Finding(FindingKind.UNVERIFIED, "the runtime does not respond"))]
    html = render_body(PageContent(status, None, {}, {}))
    assert "unverified default/b , default/c : the runtime does not respond" in Outline(html).text
    assert pod_rows(html) == ["default/b", "default/c", "default/a"]


def test_page_is_well_formed_and_works_without_javascript() -> None:
    view = with_pods(two_sockets(), exclusive("a", 2), pod_level("ml"), exclusive("late", 40))
    page = render_page("node-1", body(view), "t")
    found = Outline(page)
    assert (found.wrong, found.open) == ([], [])
    assert ("meta", {"http-equiv": "refresh", "content": "10"}) in found.elements
    names = [tag for tag, _ in found.elements]
    assert names.count("main") == names.count("h1") == 1
    sources = [a[key] for _, a in found.elements for key in ("src", "href", "action", "data") if key in a]
    assert all(not re.match(r"(?i)(https?:)?//", source) for source in sources), "no external resources"
    assert not any(name.startswith("on") for _, a in found.elements for name in a), "no handlers in attributes"


def test_content_security_policy_allows_only_inline_script() -> None:
    script = render_page("n", "", "t").partition("<script>")[2].partition("</script>")[0]
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    policy = HEADERS["Content-Security-Policy"]
    assert f"script-src 'sha256-{digest}';" in policy
    assert "default-src 'none'" in policy


def test_cpu_elements_are_keyboard_focusable() -> None:
    found = Outline(body(with_pods(two_sockets(), exclusive("a", 2), pod_level("ml"))))
    holders = [a for _, a in found.elements if "data-cpus" in a]
    assert all(a["tabindex"] == "0" and CPUSet.parse(a["data-cpus"]) for a in holders)
    keys = [a["data-key"] for a in holders]
    assert len(set(keys)) == len(keys)


@given(st.text(st.characters(), max_size=60))
def test_pod_names_are_escaped(name: str) -> None:
    view = two_sockets()
    hostile = Pod(f"u{name}", f"a-name-that-is-cut{name}", f"s{name}", exclusive("x", 2).containers)
    view = with_pods(view, hostile, Pod("late", f"late{name}", "d", exclusive("x", 50).containers))
    status = view.status()
    status["problems"], status["drift"] = [name], [name]
    calm = with_pods(
        two_sockets(), exclusive("a-name-that-is-cut", 2), Pod("late", "late", "d", exclusive("x", 50).containers)
    )
    calm_status = calm.status()
    calm_status["problems"], calm_status["drift"] = ["-"], ["-"]
    shapes = []
    for each, said in ((view, status), (calm, calm_status)):
        owners = cpu_owners(each.state, each.managers)
        found = Outline(render_body(PageContent(said, None, owners, pod_colours(each.state))))
        assert (found.wrong, found.open) == ([], [])
        shapes.append(found.shape)
    assert shapes[0] == shapes[1], "pod names do not change the HTML structure"


def append_to_texts(value: Any, suffix: str) -> Any:
    """Return a part of the status with a suffix on each string, except CPU lists and those that select the layout."""
    if isinstance(value, dict):
        kept = {"cpus", "online", "reserved", "shared", "freeIsolated", "uid", "isolation", "level", "excess"}
        return {key: each if key in kept else append_to_texts(each, suffix) for key, each in value.items()}
    if isinstance(value, list):
        return [append_to_texts(each, suffix) for each in value]
    return value + suffix if isinstance(value, str) and value not in ("", "none") else value


def render_every_section(text: str) -> str:
    """Render a page that has every section, with this text in each name and message."""
    pods = [pod_level("ml"), exclusive("db", 2), shared("held"), exclusive("late", 40)]
    view = two_sockets()
    for requests in ("cpu=1", "cpu=2000"):
        view = with_pods(view, *pods, named("web", app(requests, name=f"main{text}")))
    status = view.status() | {"problems": ["problem"], "drift": ["drift"], "notEnforced": "backend"}
    entries = {pod["name"]: pod for pod in status["pods"]}
    entries["held"] |= {"waiting": "waiting", "unplaced": "unplaced"}
    entries["web"] |= {"resizeHint": "hint"}
    entries["db"] |= {
        "notApplied": "not applied",
        "findings": [encode_finding(Finding(FindingKind.UNVERIFIED, "unverified"))],
        "claimedDevices": [{"driver": "driver", "name": "gpu", "numa": 0, "containers": ["main"]}],
    }
    measured = {"container": "main", "lost": 0.2, "others": None, "steal": 0.0, "windowSeconds": 10, "reason": "why"}
    status["interference"] = [
        measured
        | {"uid": "db", "cpus": entries["db"]["containers"][0]["cpus"], "level": "disturbed", "excess": "lost"},
        measured | {"uid": "ml", "cpus": entries["ml"]["cpus"], "level": "unknown", "excess": ""},
    ]
    owners = {
        cpu: replace(owner, label=owner.label + text) for cpu, owner in cpu_owners(view.state, view.managers).items()
    }
    content = PageContent(append_to_texts(status, text), MACHINE, owners, pod_colours(view.state), view.state.pods)
    return render_page(text, render_body(content), text, text)


def test_no_name_or_message_adds_an_element_or_attribute() -> None:
    page = render_every_section(HOSTILE)
    hostile, calm = Outline(page), Outline(render_every_section("x" * len(HOSTILE)))
    assert (hostile.shape, hostile.wrong, hostile.open) == (calm.shape, [], [])
    assert [name for name, _ in calm.shape].count("section") == 13, "the page has every section"
    assert page.replace("\n", "").isprintable()


def test_link_to_explanation_encodes_the_name() -> None:
    status = with_pods(two_sockets(), shared("web")).status()
    status["pods"][0]["name"] = "a&b=c#d é~\ud800"
    assert 'href="explain?pod=default%2Fa%26b%3Dc%23d%20%C3%A9~%3F"' in render_body(PageContent(status, None, {}, {}))


def test_explanation_page_preserves_lines_and_escapes_text() -> None:
    page = render_explanation("n", "<b>", "first\n  <script>second")
    assert "first\n  &lt;script&gt;second" in page
    assert "<b>" not in page.replace("<body>", "")
    assert Outline(render_explanation(HOSTILE, HOSTILE, HOSTILE)).shape == Outline(page).shape

"""The HTML elements and attributes that several sections of the status page use."""

from collections.abc import Sequence
from string.templatelib import Template
from urllib.parse import quote

from pinfold.model.cpuset import CPUSet
from pinfold.model.status_keys import NUMAEntry, PodEntry, PodIdentity, list_marks
from pinfold.model.text.kubelet_texts import write_sentences
from pinfold.model.text.plurals import replace_cores_with_cpus
from pinfold.status.display.interference import has_interference

_MAX_MESSAGE_LENGTH = 600  # characters; the explanation page has the full message


def format_pod_name(pod: PodIdentity) -> str:
    """Return the pod's "namespace/name"."""
    return f"{pod['namespace']}/{pod['name']}"


def get_exclusive_cpus(pod: PodEntry) -> CPUSet:
    """Return the CPUs that are allocated exclusively to a pod or its containers."""
    if pod["cpus"]:
        return CPUSet.parse(pod["cpus"])
    mask = 0
    for container in pod["containers"]:
        mask |= CPUSet.parse(container["cpus"]).mask if container["isolation"] != "host" else 0
    return CPUSet(mask)


def get_free_amount(numa_node: NUMAEntry, resource: str) -> int:
    """Return the free CPUs or bytes of an entry of `numa` in the status."""
    if resource == "cpu":
        return len(CPUSet.parse(numa_node["shared"]) | CPUSet.parse(numa_node["freeIsolated"]))
    return sum(table["free"] for table in numa_node["memory"] if table["type"] == resource)


def truncate_message(text: str) -> str:
    """Return a message in the page's words and units, and cut it off if it is too long."""
    text = replace_cores_with_cpus(write_sentences(text))
    return text if len(text) <= _MAX_MESSAGE_LENGTH else text[:_MAX_MESSAGE_LENGTH] + " …"


def render_hint(hint: str) -> Template:
    """Render a hint as a labeled paragraph, if there is one."""
    return t'<p class="wrap"><b>Hint:</b> {truncate_message(hint)}</p>' if hint else t""


def render_color_swatch(classes: str) -> Template:
    """Render a small square in the colors of these CSS classes."""
    return (
        t'<svg class="swatch" viewBox="0 0 13 13" aria-hidden="true">'
        t'<rect class="{classes}" x=".5" y=".5" width="12" height="12" rx="2"/></svg>'
    )


def render_explain_link(pod: PodIdentity, text: Template | str) -> Template:
    """Render a link to the pod's explanation page."""
    return t'<a href="explain?pod={quote(format_pod_name(pod), safe="", errors="replace")}">{text}</a>'


def render_highlight_attributes(key: str, cpus: CPUSet) -> Template:
    """Return the HTML attributes that let the page's script highlight these CPUs on hover or keyboard focus."""
    return t'data-cpus="{cpus}" data-key="{key}" tabindex="0"' if cpus else t""


def render_search_attributes(pod: PodEntry, *extra_keywords: str) -> Template:
    """Return the HTML attributes that the page's search box uses to filter pods: the pod's name and keywords."""
    containers = [container["name"] for container in pod["containers"]]
    marks = [mark["label"] for mark in list_marks(pod)]
    marks += ["disturbed"] if has_interference(pod) else []
    return render_keywords(pod, [*containers, pod["qos"], pod["phase"], *marks, *extra_keywords])


def render_keywords(pod: PodIdentity, keywords: Sequence[str]) -> Template:
    """Return the attributes by which the search box finds an admitted or rejected pod."""
    text = " ".join([format_pod_name(pod), *keywords])
    return t'data-pod="{format_pod_name(pod)}" data-words="{text.lower()}"'

"""Extracts what the guides and examples/ have a user write, so that a new guide is tested without a change here."""

import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from importlib.resources import files
from typing import Any

import yaml

from pinfold.config.schema import Config
from pinfold.model.queue import QUEUE_LABEL
from pinfold.policies.pods.known_keys import Place, list_known_keys
from tests.docs.pages import ROOT, command_lines, fenced, marked
from tests.systemd.document import list_guides

PAGES = (
    ROOT / "README.md",
    *list_guides(),
    *(ROOT / "docs/reference" / name for name in ("configuration.md", "helm.md")),
    ROOT / "examples/kubernetes/README.md",
)
EXAMPLES = (*sorted((ROOT / "examples").rglob("*.yaml")), files("pinfold.tools.examples") / "queues.yaml")
_HERE_DOCUMENT = re.compile(r"^([^\n]*)<<'?END'?[^\n]*\n(.*?)^END$", re.MULTILINE | re.DOTALL)
_ECHO = re.compile(r"echo '([^']+)' > (\S+)")
_COMMAND = re.compile(r"(?:^\s*|[|&;]\s*|\s--\s+|sudo |bin/)pinfold\s+(?=[a-z])([^|&;>#]*)")
_SET = re.compile(r"--set(?:-string)?[ =](\S+)")


def parse(text: str) -> list[Any]:
    with suppress(yaml.YAMLError):
        return list(yaml.load_all(text, yaml.CSafeLoader))
    return []


def _list_written_files(block: str) -> Iterator[tuple[str, str]]:
    """Yield the path and content of what a shell block writes. The path is "" for a command's standard input."""
    yield from ((path, text) for text, path in _ECHO.findall(block))
    here_documents = _HERE_DOCUMENT.findall(block)
    assert len(here_documents) == block.count("<<"), f"end each here-document with END:\n{block}"
    for command, text in here_documents:
        yield "".join(re.findall(r"> (\S+) $", command)), text.replace("$PWD", "/home/user")


@cache
def written_files() -> tuple[tuple[str, str], ...]:
    """Return the path and content of each file that a guide's shell commands write. Guides may use the same path."""
    return tuple(file for page in PAGES for block in fenced(page, "sh", "bash") for file in _list_written_files(block))


@cache
def _read_files() -> list[list[dict[str, Any]]]:
    """Return the YAML mappings of each file or block in the guides, and of each example."""
    texts = [text for _, text in written_files()]
    texts += [path.read_text() for path in (*EXAMPLES, ROOT / "charts/pinfold/values-two-sockets.yaml")]
    texts += [block for page in PAGES for block in fenced(page, "yaml")]
    return [[document for document in parse(text) if isinstance(document, dict)] for text in texts]


@cache
def documents() -> tuple[dict[str, Any], ...]:
    """Return each YAML mapping in the guides' blocks, files and inline code, in the examples, and in their ConfigMaps."""
    found = [document for file in _read_files() for document in file]
    for document in list(found):
        if document.get("kind") == "ConfigMap":
            found += parse(document["data"].get("config.yaml", ""))
        found += document.get("items", ())
    for page in PAGES:
        for key, value in (span.split(": ", 1) for span in marked(page) if re.match(r"[\w.]+: (?!\.\.\.)", span)):
            found += [nest(key, each) for each in parse(value)]
    return _distinct(found)


def nest(dotted_key: str, value: Any) -> dict[str, Any]:
    for key in reversed(dotted_key.split(".")):
        value = {key: value}
    return value


def _distinct(items):
    return tuple({repr(item): item for item in items}.values())


def configurations() -> list[dict[str, Any]]:
    return [document for document in documents() if document and document.keys() <= Config.model_fields.keys()]


def workloads() -> list[dict[str, Any]]:
    """Return the manifests that a user writes or edits. Generated ones, and pods exported from a cluster, are left out."""
    return [
        document
        for document in documents()
        if document.get("kind") in ("Pod", "Deployment")
        and "status" not in document
        and not document["metadata"]["name"].startswith("pinfold")
    ]


def queue_files() -> list[list[dict[str, Any]]]:
    """Return the queue objects of each file that has a Queue."""
    kinds = ("Queue", "PodGroup", "PriorityClass")
    return [
        [document for document in file if document.get("kind") in kinds]
        for file in _read_files()
        if any(document.get("kind") == "Queue" for document in file)
    ]


def pod_metadata() -> list[tuple[str, str, str]]:
    """Return the field, key and value of each label and annotation for pinfold in a pod or in inline code."""
    entries = []
    for document in documents():
        if document.get("kind") in ("Pod", "Deployment"):
            metadata = document["spec"].get("template", document)["metadata"]
            entries += [*metadata.get("labels", {}).items(), *metadata.get("annotations", {}).items()]
    for page in PAGES:
        entries += [span.replace('"', "").split(": ", 1) for span in marked(page) if ": " in span]
    fields = {Place.LABEL: "labels", Place.ANNOTATION: "annotations"}
    known = {key.key: fields[key.place] for key in list_known_keys(QUEUE_LABEL) if key.place in fields}
    return list(_distinct((known[key], key, value) for key, value in entries if key in known))


def chart_values() -> list[dict[str, Any]]:
    """Return the values of the guides' Helm commands, blocks and inline code, and each section of values.yaml."""
    defaults = parse((ROOT / "charts/pinfold/values.yaml").read_text())[0]
    lines = [line for page in PAGES for line in command_lines(page)]
    settings = [text for line in lines if line.startswith(("helm", "--set")) for text in _SET.findall(line)]
    settings += [line for line in lines if re.fullmatch(r"[\w.]+=\S+", line)]
    pairs = [pair.partition("=") for text in settings for pair in text.split(",")]
    found = [nest(key, value) for key, _, text in pairs for value in parse(text)]
    # `resources` is also a container's field, and `scheduler.plugins` belongs to KAI-Scheduler's chart, which has other keys
    found += [document for document in documents() if "resources" not in document]
    found += [{key: value} for key, value in defaults.items()]
    return list(_distinct(document for document in found if document and document.keys() <= defaults.keys()))


def commands() -> Iterator[list[str]]:
    """Yield the arguments of each distinct `pinfold` command that has any."""
    texts = [text for page in PAGES for line in command_lines(page) for text in _COMMAND.findall(line)]
    yield from _distinct(shlex.split(text) for text in texts)

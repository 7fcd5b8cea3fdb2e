"""Extracts what the guides and examples/ have a user write, so that a new guide is tested without a change here."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any

import yaml

from agent.config.schema import Config
from tests.docs.pages import ROOT, command_lines, fenced, marked

PAGES = (
    ROOT / "README.md",
    *sorted((ROOT / "docs/guides").glob("*.md")),
    *(ROOT / "docs/reference" / name for name in ("configuration.md", "helm.md")),
    ROOT / "examples/kubernetes/README.md",
)
EXAMPLES = sorted((ROOT / "examples").rglob("*.yaml"))
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_HERE_DOCUMENT = re.compile(r"> (\S+) <<'END'\n(.*?)^END$", re.MULTILINE | re.DOTALL)
_ECHO = re.compile(r"echo '([^']+)' > (\S+)")
_COMMAND = re.compile(r"(?:^\s*|[|&;]\s*|\s--\s+|sudo |bin/)pinfold\s+(?=[a-z])([^|&;>#]*)")
_SET = re.compile(r"--set(?:-string)?[ =](\S+)")


def parse(text: str) -> list[Any]:
    with suppress(yaml.YAMLError):
        return list(yaml.load_all(text, _LOADER))
    return []


@cache
def written_files() -> dict[str, str]:
    """Return the content of each file that a guide's shell commands write, by path."""
    files = {}
    for page in PAGES:
        for block in fenced(page, "sh", "bash"):
            files |= dict(_HERE_DOCUMENT.findall(block))
            files |= {path: text for text, path in _ECHO.findall(block)}
    return files


@cache
def documents() -> tuple[dict[str, Any], ...]:
    """Return each YAML mapping in the guides' blocks, files and inline code, in the examples, and in their ConfigMaps."""
    texts = [
        text for page in PAGES for block in fenced(page, "sh", "bash") for _, text in _HERE_DOCUMENT.findall(block)
    ]
    texts += [*written_files().values(), *(path.read_text() for path in EXAMPLES)]
    texts += [block for page in PAGES for block in fenced(page, "yaml")]
    found = [document for text in texts for document in parse(text) if isinstance(document, dict)]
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

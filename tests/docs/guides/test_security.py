"""Runs the commands of the page on security, and compares its table of permissions with the chart."""

import re
from pathlib import Path

import pytest
import yaml

from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, local_blocks, terminal
from tests.docs.pages import ROOT

TEMPLATES = ROOT / "charts/pinfold/templates"


def read_rules(template: str, role: str) -> set[tuple[str, str]]:
    """Return each resource of a role with the verbs of its rule, with all of the template's conditions true."""
    text = (TEMPLATES / template).read_text()
    (rules,) = re.findall(rf"^kind: ClusterRole\nmetadata: {{name: {role}}}\nrules:\n(.*?)^---", text, re.M | re.S)
    parsed = yaml.safe_load(re.sub(r"(?m)^ *\{\{-.*\n", "", rules))
    return {(resource, ", ".join(rule["verbs"])) for rule in parsed for resource in rule["resources"]}


def test_table_has_every_permission_that_the_chart_can_grant_the_agent() -> None:
    section = (ROOT / "docs/guides/security.md").read_text().partition("\n## RBAC\n")[2].partition("\n#")[0]
    rows = [line.replace("`", "").strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| `")]
    granted = read_rules("rbac.yaml", "pinfold") | read_rules("queues.yaml", "pinfold-queues-agent")
    assert {(each, verbs) for resources, verbs, _reason in rows for each in resources.split(", ")} == granted


@pytest.mark.long
@WITHOUT_INSTALLED_AGENT
def test_sockets_have_the_modes_that_the_page_shows(tmp_path: Path) -> None:
    (block,) = local_blocks("security.md")
    with terminal(tmp_path, {}) as shell:
        shell.check(block)

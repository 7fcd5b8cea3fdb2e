"""The commands of the guide to `pinfold explain`, and its lists of the values that programs can match on."""

from pathlib import Path

import pytest

from pinfold.explain.rules.interference_causes import InterferenceCauseKind
from pinfold.explain.rules.sharing_reasons import SharedPoolCause
from pinfold.pods.lint.metadata import METADATA_RULES
from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, local_blocks, terminal
from tests.docs.pages import marked
from tests.systemd.document import guide_path


@pytest.mark.long
@WITHOUT_INSTALLED_AGENT
def test_commands_print_what_the_guide_shows(tmp_path: Path) -> None:
    assert local_blocks("explain.md")
    with terminal(tmp_path, {}) as shell:
        for block in local_blocks("explain.md"):
            shell.check(block)


def test_guide_lists_every_cause_and_every_rule_for_metadata() -> None:
    assert {*SharedPoolCause, *InterferenceCauseKind, *METADATA_RULES} - set(marked(guide_path("explain.md"))) == set()

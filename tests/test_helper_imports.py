"""Helpers that several modules need are not in a test module, so a test module can change without breaking others."""

import re
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[1]
# Parsing every module would take seconds. This also finds the imports of scripts that are kept in strings.
IMPORT = re.compile(r"^ *(?:lazy )?(?:from|import) tests\b[^(#\n]*(?:\([^)]*\))?", re.MULTILINE)


def imported_test_modules(source):
    return re.findall(r"\btest_\w+", " ".join(IMPORT.findall(source)))


@pytest.mark.parametrize(
    "statement",
    [
        "from tests.parts.queues.simulator.test_cycle import job",
        "from tests.parts.queues import build, test_cycle",
        "from tests.parts.queues import (\n    build,\n    test_cycle,\n)",
        "lazy from tests.parts.queues import test_cycle",
        "    import tests.parts.queues.simulator.test_cycle",
    ],
)
def test_every_form_of_import_is_found(statement):
    assert imported_test_modules(f"{statement}\ndef test_other(): ...") == ["test_cycle"]


@pytest.mark.parametrize("directory", ["tests", "benchmarks", "release"])
def test_no_module_imports_a_test_module(directory):
    importers = {}
    for path in (REPOSITORY / directory).rglob("*.py"):
        if modules := imported_test_modules(path.read_text()):
            importers[str(path.relative_to(REPOSITORY))] = modules
    assert not importers, "move the helpers into a module beside the tests, or into tests/harness"

"""requirements.lock matches pyproject.toml and works with any package index."""

import re

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from release.building import CHECKOUT
from release.lock import LOCK, declared, locked
from tests.e2e.packages import IMAGE_PYTHON

SECTIONS = list(declared())


@pytest.mark.parametrize("section", SECTIONS)
def test_every_declared_requirement_is_locked_at_an_allowed_version(section):
    entries = locked(*SECTIONS[: SECTIONS.index(section) + 1])
    for requirement in map(Requirement, declared()[section]):
        entry = entries.get(canonicalize_name(requirement.name))
        assert entry, f"{requirement} is not locked: run `make lock`"
        assert re.search(r"==(\S+)", entry)[1] in requirement.specifier, f"{requirement}: run `make lock`"


def test_lock_file_contains_only_pinned_versions_with_hashes():
    lines = [line for line in LOCK.read_text().splitlines() if line and not line.startswith("#")]
    assert lines == "".join(locked(*SECTIONS).values()).splitlines()
    assert "://" not in LOCK.read_text()


def test_runtime_lock_section_includes_transitive_dependencies_but_no_dev_tools():
    assert {"pydantic-core", "pysocks"} <= locked("runtime").keys()
    assert not {"pytest", "hatchling", "ruff"} & locked("runtime").keys()


@pytest.mark.parametrize("name", ["tests/run", "Makefile", ".ci/stages.sh", "examples/kubernetes/Containerfile"])
def test_installations_from_the_lock_file_do_not_resolve_dependencies(name):
    commands = re.findall(r'pip"? install [^&\n]* -r [^&\n]*', (CHECKOUT / name).read_text())
    assert commands
    assert [command for command in commands if "--no-deps" not in command] == []


def test_the_base_image_has_the_python_of_development():
    assert (CHECKOUT / ".python-version").read_text().strip() == IMAGE_PYTHON

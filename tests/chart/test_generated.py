"""The chart's generated files and examples/kubernetes match their sources."""

import pytest

from release.chart import chart_files, example_files
from tests.e2e import packages


def outdated_files(files):
    return [path.name for path, text in files.items() if path.read_text() != text]


def test_generated_chart_files_are_up_to_date():
    assert outdated_files(chart_files()) == [], "run `make generate`"


@pytest.mark.real
def test_committed_manifests_match_the_rendered_chart():
    assert outdated_files(example_files(str(packages.helm() / "helm"))) == [], "run `make generate`"

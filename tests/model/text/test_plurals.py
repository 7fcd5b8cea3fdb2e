"""Text output counts CPUs where the queues' messages count cores, and leaves the user's own words alone."""

import pytest

from pinfold.model.text.plurals import replace_cores_with_cpus


def test_amounts_are_shown_in_cpus():
    message = "1 core + growth 12.5 cores exceeds limit (4 cores); room: -2 cores, quota 0 cores."
    assert replace_cores_with_cpus(message) == message.replace("core", "CPU")


@pytest.mark.parametrize(
    "text",
    [
        "pod core/core-1 (PodGroup cores), queue core, cpu",
        "pod team-1 core",
        "cycle 1 core/db",
        "rank 1 core-services",
        "/etc/pinfold/db with 2 cores.yaml: invalid YAML",
        "'12 cores' is not a quantity",
        'cpu: "0.5 cores"',
    ],
)
def test_names_paths_and_quoted_values_are_unchanged(text):
    assert replace_cores_with_cpus(text) == text

"""Helpers for the tests that read the files of earlier releases."""

import json
from pathlib import Path

from pinfold.model.cpuset import CPUSet
from pinfold.model.derived import without_keys

FIXTURES = Path(__file__).resolve().parents[2] / "fixtures"
WORDS = "state.pinfold.dev/obligations"
FACT_ANNOTATIONS = {
    "granted_preferences": "pinfold.dev/granted-cpu-preferences",
    "device_numa_node": "pinfold.dev/device-numa-node",
    "device_numa_error": "pinfold.dev/device-numa-node-error",
    "has_claimed_cpu": "pinfold.dev/claimed-cpu",
}
cpus = CPUSet.parse


def assert_nothing_lost(old, new, path=""):
    """Assert that every value of a stored JSON document is in its new encoding, which may have more fields."""
    if isinstance(old, dict):
        for key in old.keys() - {"schema"}:
            if key == "annotations":  # each release's tests check the fields that replace some of them
                kept = new.get(key, {})
                assert kept == without_keys(old[key], {WORDS, *FACT_ANNOTATIONS.values() - kept.keys()}), path
                continue
            assert key in new, f"{path}.{key}"
            assert_nothing_lost(old[key], new[key], f"{path}.{key}")
    elif isinstance(old, list):
        for index, pair in enumerate(zip(old, new, strict=True)):
            assert_nothing_lost(*pair, f"{path}[{index}]")
    else:
        assert new == old, path


def restore_links(directory, state_directory):
    """Create the links in the directory's `links.json`, and the file of the installation to which they lead."""
    (state_directory / "evicted").mkdir()
    for name, text in json.loads((directory / "links.json").read_bytes()).items():
        target = Path(text.replace("PREFIX", str(directory / "installed")))
        if text.startswith("PREFIX"):
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()
        (state_directory / name).symlink_to(target)


def as_text(resources):
    return {name: str(amount) for name, amount in resources.items()}

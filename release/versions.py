"""`python -m release.versions [TAG]` checks both changelogs, the chart and a git tag against `pinfold.__version__`."""

import argparse
import re
import sys
from pathlib import Path

from pinfold import __version__
from release.building import CHECKOUT

UNRELEASED = "Not released yet."
# A file, the pattern whose first match is its version, and the remedy.
_VERSIONS = (
    ("CHANGELOG.md", r"^## (\S+)", "add a section at the top"),
    ("debian/changelog", r"^pinfold \((\S+)\)", "add an entry at the top"),
    ("charts/pinfold/Chart.yaml", r"^version: (\S+)", "run `make generate`"),
    ("charts/pinfold/Chart.yaml", r"^appVersion: (\S+)", "run `make generate`"),
    ("examples/kubernetes/daemonset.yaml", r"/pinfold:([\w.-]+)", "run `make generate`"),
)


def find_mismatches(root: Path, version: str, tag: str | None = None) -> list[str]:
    """Return the reasons why the source tree `root` cannot be released as `version`, each with its remedy."""
    mismatches = []
    for name, pattern, remedy in _VERSIONS:
        match = re.search(pattern, (root / name).read_text(encoding="utf-8"), re.MULTILINE)
        stated = match[1] if match else "no version"
        if stated != version:
            mismatches.append(f"{name} has {stated}, but agent/pinfold/__init__.py has {version}; {remedy}")
    if tag is None:
        return mismatches
    if tag != f"v{version}":
        mismatches.append(f"the tag is {tag}, but agent/pinfold/__init__.py has {version}; tag the commit v{version}")
    if UNRELEASED in (root / "CHANGELOG.md").read_text(encoding="utf-8"):
        mismatches.append(f'CHANGELOG.md says "{UNRELEASED}"; remove that, and tag the new commit')
    return mismatches


def main() -> None:
    """Exit with status 1 if there is a mismatch."""
    parser = argparse.ArgumentParser(prog="python -m release.versions", description=__doc__)
    parser.add_argument("tag", nargs="?")
    if mismatches := find_mismatches(CHECKOUT, __version__, parser.parse_args().tag):
        sys.exit("\n".join(mismatches))


if __name__ == "__main__":
    main()

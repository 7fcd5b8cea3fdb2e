"""Regenerate the reference pages, JSON Schemas and samples in docs."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from release.reference import DOCS, commands, configuration, grpc, http, limits, metrics, schemas
from release.reference.markdown import fill_regions

PAGES = {
    "reference/api.md": lambda: grpc.regions() | http.regions() | schemas.regions(),
    "reference/commands.md": commands.regions,
    "reference/configuration.md": configuration.regions,
    "reference/limits.md": limits.regions,
    "reference/metrics.md": metrics.regions,
}


def generate(directory: Path) -> dict[Path, str]:
    """Return the up-to-date content of every generated file of the manual in `directory`."""
    pages = {name: fill_regions(_read(directory / name), regions()) for name, regions in PAGES.items()}
    files = {f"reference/{name}": text for name, text in schemas.files().items()}
    return {directory / name: text for name, text in (pages | files).items()}


def _read(path: Path) -> str:
    return path.read_text(encoding="utf-8") if path.exists() else ""


def main(arguments: Sequence[str] | None = None, directory: Path = DOCS) -> int:
    """Update or check the generated files, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m release.reference", description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing; exit 1 if a file is out of date")
    check = parser.parse_args(arguments).check
    outdated = {path: text for path, text in generate(directory).items() if _read(path) != text}
    for path, text in outdated.items():
        if check:
            print(f"{path}: is out of date; run python -m release.reference")
        else:
            path.write_text(text, encoding="utf-8")
    return 1 if check and outdated else 0


if __name__ == "__main__":
    sys.exit(main())

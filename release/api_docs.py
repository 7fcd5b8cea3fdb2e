"""Generates the HTML reference of the Python API with pdoc: `python -m release.api_docs DIRECTORY`.

The public API is `pinfold.client` and `pinfold.proto`. The .proto files document the messages. Everything else is internal.
Any pdoc warning fails the build.
"""

import sys
import warnings
from pathlib import Path

lazy import pdoc  # the default suite imports this module, and does not install pdoc

PUBLIC = ("pinfold.client",)


def build(directory: Path) -> list[str]:
    """Write the pages into `directory`, and return pdoc's warnings."""
    pdoc.render.configure(docformat="markdown", search=False, show_source=False)
    with warnings.catch_warnings(record=True) as messages:
        warnings.simplefilter("always")
        pdoc.pdoc(*PUBLIC, output_directory=directory)
    return [str(each.message) for each in messages]


def main() -> int:
    if len(sys.argv) != 2:
        print("usage: python -m release.api_docs DIRECTORY", file=sys.stderr)
        return 2
    messages = build(Path(sys.argv[1]))
    for each in messages:
        print(f"warning: {each}", file=sys.stderr)
    print(f"{sys.argv[1]}/index.html: {len(messages)} warning{'s' * (len(messages) != 1)}")
    return 1 if messages else 0


if __name__ == "__main__":
    sys.exit(main())

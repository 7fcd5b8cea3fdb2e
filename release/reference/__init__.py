"""Generates the reference pages in docs/reference from the code. See `python -m release.reference --help`.

A page is handwritten prose around generated regions (see `markdown.fill_regions`). A module's `regions` function
returns the content of its regions, and `__main__.PAGES` assigns the modules to the pages.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference"

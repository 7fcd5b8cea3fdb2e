"""`python -m release.image_tags` sets the image tags in the manifests and guides to `agent.__version__`."""

from __future__ import annotations

import re
from pathlib import Path

from agent import __version__

ROOT = Path(__file__).resolve().parents[1]
EXAMPLES = ROOT / "examples" / "kubernetes"
GUIDES = ROOT / "docs" / "guides"
_TAG = re.compile(r"(/pinfold:|/pinfold, newTag: )\d[\w.-]*")


def retag(text: str, version: str = __version__) -> str:
    """Return `text` with every tag of pinfold's image set to `version`."""
    return _TAG.sub(lambda match: match[1] + version, text)


def files() -> list[Path]:
    """Return the files that may name the image."""
    return [
        *sorted(path for path in EXAMPLES.rglob("*") if path.is_file()),
        *(GUIDES / name for name in ("kubernetes.md", "migration.md")),
    ]


if __name__ == "__main__":
    for file in files():
        file.write_text(retag(file.read_text(encoding="utf-8")), encoding="utf-8")

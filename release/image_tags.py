"""`python -m release.image_tags` sets the image tags in the manifests and guides to `pinfold.__version__`."""

import re
from pathlib import Path

from pinfold import __version__

ROOT = Path(__file__).resolve().parents[1]
EXAMPLES = ROOT / "examples" / "kubernetes"
_TAG = re.compile(r"(/pinfold:|/pinfold, newTag: )\d[\w.-]*|(dist/pinfold-)\d[\w.-]*(?=\.tgz)")


def retag(text: str, version: str = __version__) -> str:
    """Return `text` with every tag of pinfold's image and chart, and the chart's file name, set to `version`."""
    return _TAG.sub(lambda match: (match[1] or match[2]) + version, text)


def files() -> list[Path]:
    """Return the files that name a version of the image or the chart."""
    candidates = [*EXAMPLES.rglob("*"), *ROOT.glob("docs/**/*.md"), ROOT / "README.md"]
    return sorted(path for path in candidates if path.is_file() and _TAG.search(path.read_text(encoding="utf-8")))


if __name__ == "__main__":
    for file in files():
        file.write_text(retag(file.read_text(encoding="utf-8")), encoding="utf-8")

"""`python -m release.sbom` prints the locked run-time dependencies as a CycloneDX 1.6 bill of materials.

The image, the Debian package and the offline bundle all contain these versions. Python, pip and the base image are not listed.
"""

import json

from pinfold import __version__
from release.lock import locked


def build_sbom() -> dict[str, object]:
    """Return the document. It has no timestamp, so every build of a commit has the same one."""
    libraries = []
    for entry in locked("runtime").values():
        name, version = entry.split()[0].split("==")
        libraries.append({"type": "library", "name": name, "version": version, "purl": f"pkg:pypi/{name}@{version}"})
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "pinfold", "version": __version__}},
        "components": libraries,
    }


if __name__ == "__main__":
    print(json.dumps(build_sbom(), indent=2))

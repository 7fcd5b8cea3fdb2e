"""`python -m release.sbom` prints the locked run-time dependencies as a CycloneDX 1.6 bill of materials.

The Debian package and the offline bundle contain all of them. The image has the same Python libraries, but takes Python and
its C libraries from the base image, which is not listed.
"""

import json

from pinfold import __version__
from release.interpreter import PLATFORMS, read_lock
from release.lock import locked


def build_sbom() -> dict[str, object]:
    """Return the document. It has no timestamp, so every build of a commit has the same one."""
    libraries: list[dict[str, object]] = []
    for entry in locked("runtime").values():
        name, version = entry.split()[0].split("==")
        libraries.append({"type": "library", "name": name, "version": version, "purl": f"pkg:pypi/{name}@{version}"})
    for machine, platform in PLATFORMS.items():
        for package in read_lock(machine):
            qualifiers = f"build={package.build}&channel=conda-forge&subdir={platform}"
            libraries.append(
                {
                    "type": "library",
                    "name": package.name,
                    "version": package.version,
                    "purl": f"pkg:conda/{package.name}@{package.version}?{qualifiers}",
                    "hashes": [{"alg": "SHA-256", "content": package.sha256}],
                    "licenses": [{"license": {"name": package.license}}],
                }
            )
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "pinfold", "version": __version__}},
        "components": libraries,
    }


if __name__ == "__main__":
    print(json.dumps(build_sbom(), indent=2))

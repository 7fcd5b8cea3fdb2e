"""Prepares the Debian package for a virtual machine."""

import re
from pathlib import Path

from tests.systemd.cache import run


def repack(package: Path, directory: Path) -> list[Path]:
    """Return the package, and a newer one with another default configuration. To save the guest's time, neither is compressed."""
    tree, newer = directory / "tree", directory / "newer.deb"
    run(["dpkg-deb", "--raw-extract", str(package), str(tree)])
    build = ["dpkg-deb", "--build", "--root-owner-group", "-Znone", str(tree)]
    run([*build, str(first := directory / package.name)])
    control = tree / "DEBIAN/control"
    control.write_text(re.sub(r"(?m)^Version: .*", r"\g<0>.1", control.read_text()))
    with (tree / "usr/share/pinfold/config.yaml").open("a") as stream:
        stream.write("# A new comment.\n")
    run([*build, str(newer)])
    return [first, newer]

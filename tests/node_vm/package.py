"""Prepares the Debian package for a virtual machine."""

import re
import tarfile
from pathlib import Path

from tests.node_vm.scenario import compile_for_guest
from tests.systemd.cache import PYTHON, run


def repack(package: Path, directory: Path) -> list[Path]:
    """Return the package, a newer one with another default configuration, and the bytecode.

    To save the guest's time, the packages are not compressed, and have the extension modules of its Python only.
    """
    tree, newer, bytecode = directory / "tree", directory / "newer.deb", directory / "bytecode.tar"
    run(["dpkg-deb", "--raw-extract", str(package), str(tree)])
    for module in list(tree.rglob("*.cpython-3*.so")):
        if f".cpython-{PYTHON.replace('.', '')}-" not in module.name:
            module.unlink()
    build = ["dpkg-deb", "--build", "--root-owner-group", "-Znone", str(tree)]
    run([*build, str(first := directory / package.name)])
    control = tree / "DEBIAN/control"
    control.write_text(re.sub(r"(?m)^Version: .*", r"\g<0>.1", control.read_text()))
    with (tree / "usr/share/pinfold/config.yaml").open("a") as stream:
        stream.write("# A new comment.\n")
    run([*build, str(newer)])
    compile_for_guest(tree / "usr/lib/pinfold/site-packages", "/usr/lib/pinfold/site-packages")
    with tarfile.open(bytecode, "w") as archive:
        for cache in tree.rglob("__pycache__"):
            archive.add(cache, cache.relative_to(tree))
    return [first, newer, bytecode]

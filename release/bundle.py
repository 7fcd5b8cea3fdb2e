"""Builds the offline bundle: one archive with checksums that installs pinfold on a node without network access or Python.

Run `python -m release.bundle [--machine x86_64] [--output dist]` in a checkout, on a machine with network access and
micromamba. The archive contains pinfold/ (see tree.py), install.sh, uninstall.sh, BUNDLE.txt (version and supported machines)
and SHA256SUMS.
"""

import argparse
import csv
import gzip
import hashlib
import os
import platform
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

from pinfold import __version__
from pinfold.support.version import build_commit
from release import tree
from release.building import CHECKOUT, BuildError, check_output_directory

SCRIPTS = [Path(__file__).with_name(name) for name in ("install.sh", "uninstall.sh")]


def make(output: Path, machine: str) -> Path:
    """Build the archive and its checksum file in `output`, and return the archive's path. Raises BuildError."""
    check_output_directory(output)
    name = f"pinfold-{__version__}-offline-linux_{machine}"
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary) / name
        tree.install(root / "pinfold", machine)
        write_record(root / "pinfold")
        for script in SCRIPTS:
            shutil.copy(script, root)
        (root / "BUNDLE.txt").write_text(_about(machine), encoding="utf-8")
        (root / "SHA256SUMS").write_text(_sums(root), encoding="utf-8")
        output.mkdir(parents=True, exist_ok=True)
        archive = output / f"{name}.tar.gz"
        pack(root, archive)
    archive.with_name(f"{archive.name}.sha256").write_text(f"{_sha256(archive)}  {archive.name}\n", encoding="ascii")
    return archive


def write_record(prefix: Path) -> None:
    """List every file and link of the tree as pinfold's. An upgrade and `pinfold uninstall` delete only what is listed."""
    site = prefix / "site-packages"
    with (site / f"pinfold-{__version__}.dist-info/RECORD").open("w", encoding="utf-8", newline="") as record:
        paths = sorted(path for path in prefix.rglob("*") if path.is_symlink() or path.is_file())
        csv.writer(record).writerows((os.path.relpath(path, site), "", "") for path in paths)


def _about(machine: str) -> str:
    return (
        f"pinfold {__version__}, commit {build_commit()}\nneeds {machine}, glibc 2.34 or later, libstdc++, systemd 252 or later\n"
        "as root: ./install.sh    (./install.sh --help describes the steps)\n"
        "to remove: ./uninstall.sh\n"
    )


def _sums(root: Path) -> str:
    files = sorted(path for path in root.rglob("*") if path.is_file())
    return "".join(f"{_sha256(path)}  {path.relative_to(root)}\n" for path in files)


def _sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def pack(root: Path, archive: Path) -> None:
    """Pack `root` into a reproducible .tar.gz, which does not depend on the user or the time."""

    def plain(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = "root"
        member.mtime = 0
        is_program = member.name.endswith(".sh") or Path(member.name).parent.name == "bin"
        member.mode = 0o755 if member.isdir() or is_program else 0o644
        return member

    with (
        archive.open("wb") as raw,
        gzip.GzipFile(filename="", fileobj=raw, mode="wb", compresslevel=6, mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w", format=tarfile.PAX_FORMAT) as tar,
    ):
        for path in [root, *sorted(root.rglob("*"))]:
            tar.add(path, str(path.relative_to(root.parent)), recursive=False, filter=plain)


def main() -> None:
    """Parse the command line and build the bundle."""
    parser = argparse.ArgumentParser(prog="python -m release.bundle", description=__doc__)
    parser.add_argument(
        "--machine", default=platform.machine(), help="architecture of the nodes, as printed by uname -m"
    )
    parser.add_argument("--output", type=Path, default=CHECKOUT / "dist")
    arguments = parser.parse_args()
    try:
        print(make(arguments.output, arguments.machine))
    except BuildError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()

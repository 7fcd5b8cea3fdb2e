"""Container images made from packages, so that tests need no registry."""

import hashlib
import io
import json
import platform
import re
import shutil
import subprocess
import tarfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from release.lock import locked
from release.tree import download
from tests.e2e import packages
from tests.systemd.cache import MMDEBSTRAP, OPTIONS, SUITE, kept, memory_directory, run

OMITTED = ("*.a", "*.pyc", "share")  # as in the official image
PAUSE = ("sh", "-c", "trap exit TERM; sleep 2147483647 & wait")


def busybox_archive(path: Path, name: str, command: Sequence[str]) -> Path:
    """Write an image of the host's static busybox to `path`, for `ctr images import`."""
    busybox = shutil.which("busybox") or pytest.skip("busybox-static is not installed: run `make packages`")
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as tar:
        _add(tar, "bin", type=tarfile.DIRTYPE, mode=0o755)
        _add(tar, "tmp", type=tarfile.DIRTYPE, mode=0o1777)
        tar.add(busybox, "bin/busybox")
        for applet in sorted(set(subprocess.check_output([busybox, "--list"], text=True).split()) - {"busybox"}):
            _add(tar, f"bin/{applet}", type=tarfile.SYMTYPE, linkname="busybox")
    return _write_archive(path, name, layer.getvalue(), command)


def program_archive(path: Path, name: str, program: Path) -> Path:
    """Write an image of one of the host's programs and its libraries to `path`."""
    # ldd omits the loader of a program without libraries
    listed = subprocess.run(["ldd", program, "/bin/sh"], capture_output=True, text=True, check=False).stdout
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as tar:
        tar.add(program, f"bin/{program.name}")
        for library in set(re.findall(r"(/\S+) \(0x", listed)):
            tar.add(library, library.lstrip("/"))
    return _write_archive(path, name, layer.getvalue(), [program.name])


def base_archive() -> Path:
    """Build a Debian stand-in for the Containerfile's base image, with the same name and Python version.

    The locked wheels are included in the image, so that a build needs no network.
    """
    python, requirements = packages.python().parent, list(locked("runtime", "build").values())

    def build(directory: Path) -> None:
        with memory_directory() as root:
            run([*MMDEBSTRAP, *OPTIONS, SUITE, str(root)])
            shutil.rmtree(root / "usr/local")
            shutil.copytree(python, root / "usr/local", symlinks=True, ignore=shutil.ignore_patterns(*OMITTED))
            download(requirements, root / "wheels", packages.IMAGE_PYTHON, platform.machine())
            (root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
            layer = subprocess.check_output(["tar", "--create", "--directory", root, "."])
        directory.mkdir()
        _write_archive(directory / "image.tar", packages.BASE_IMAGE, layer, ["python3"])

    recipe = (packages.BASE_IMAGE, *packages.python.pins, SUITE, *OPTIONS, *OMITTED, *requirements)
    return kept("base-image", recipe, build) / "image.tar"


def _write_archive(path: Path, name: str, layer: bytes, command: Sequence[str]) -> Path:
    config = {
        "architecture": subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip(),
        "os": "linux",
        "config": {"Env": ["PATH=/usr/local/bin:/usr/bin:/bin"], "Cmd": list(command)},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
        "history": [{"created": "1970-01-01T00:00:00Z"}],
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    with tarfile.open(path, "w") as tar:
        _add(tar, "manifest.json", json.dumps(manifest).encode())
        _add(tar, "config.json", json.dumps(config).encode())
        _add(tar, "layer.tar", layer)
    return path


def _add(tar: tarfile.TarFile, name: str, content: bytes = b"", **fields: object) -> None:
    member = tarfile.TarInfo(name)
    member.size = len(content)
    for field, value in fields.items():
        setattr(member, field, value)
    tar.addfile(member, io.BytesIO(content))

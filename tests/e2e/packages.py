"""The version-pinned programs of the test cluster. `python -m tests.e2e.packages` unpacks them into the test cache.

Calling a package returns the directory of its programs, or skips the test if it is not installed.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.systemd.cache import REPOSITORY, cached_path, kept, run

CONTAINERFILE = REPOSITORY / "examples/kubernetes/Containerfile"
BASE_IMAGE, IMAGE_PYTHON = re.search(r"^ARG BASE=(python:([\d.]+).*)$", CONTAINERFILE.read_text(), re.M).groups()


@dataclass(frozen=True)
class Package:
    """A set of version-pinned packages that the test cluster needs.

    source: `conda-forge`, or a Debian suite.
    pins: NAME=VERSION. For Debian this is the upstream version, because its mirrors drop superseded revisions.
    """

    name: str
    source: str
    pins: tuple[str, ...]
    programs: str = "usr/bin"

    def __call__(self) -> Path:
        root = cached_path(self.name, (self.source, *self.pins))
        if not root.is_dir():
            pytest.skip(f"{' '.join(self.pins)} is not installed: run `make packages`")
        return root / self.programs

    def install(self) -> Path:
        unpack = self._from_conda if self.source == "conda-forge" else self._from_debian
        return kept(self.name, (self.source, *self.pins), unpack) / self.programs

    def _from_conda(self, directory: Path) -> None:
        channel = ["--override-channels", "--channel", self.source]
        run(["micromamba", "create", "--yes", "--quiet", "--prefix", str(directory), *channel, *self.pins])

    def _from_debian(self, directory: Path) -> None:
        """Download and unpack Debian packages without installing them.

        A separate apt source list is used, because the suite may be newer than the host's.
        """
        with tempfile.TemporaryDirectory() as work, contextlib.chdir(work):
            Path("lists/partial").mkdir(parents=True)
            Path("sources.list").write_text(f"deb {_debian_mirror()} {self.source} main\n")
            apt = [
                *("apt-get", "-qq", f"-oDir::Etc::sourcelist={work}/sources.list", "-oDir::Etc::sourceparts=-"),
                *(f"-oDir::State::lists={work}/lists", f"-oDir::Cache={work}", "-oDir::State::status=/dev/null"),
                *("-oAcquire::Languages=none", "-oAcquire::Retries=3", "-oAPT::Sandbox::User=root"),
            ]
            run([*apt, "update"])
            run([*apt, "download", *(f"{pin}*" for pin in self.pins)])
            for archive in Path().glob("*.deb"):
                run(["dpkg", "--extract", str(archive), str(directory)])


def _debian_mirror() -> str:
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    mirrors = subprocess.check_output(command, text=True).split()
    if not mirrors:
        sys.exit("apt has no Debian mirror: the cluster tests need a Debian host, after `apt-get update`")
    return mirrors[0]


kubernetes = Package("kubernetes", "conda-forge", ("kubernetes-server=1.34.3", "kubernetes-client=1.34.3"), "bin")
helm = Package("helm", "conda-forge", ("kubernetes-helm=4.2.0",), "bin")
# Debian's build has no Kubernetes service discovery.
prometheus = Package("prometheus", "conda-forge", ("prometheus=2.34.0",), "bin")
python = Package("python", "conda-forge", (f"python={IMAGE_PYTHON}",), "bin")
etcd = Package("etcd", "trixie", ("etcd-server=3.5.16",))
containerd = Package("containerd", "trixie", ("containerd=1.7.24",))  # Debian 12's has no NRI
runc = Package("runc", "bookworm", ("runc=1.1.5",), "usr/sbin")
cni = Package("cni", "bookworm", ("containernetworking-plugins=1.1.1",), "usr/lib/cni")
# Only for the benchmark `systemd`, which installs it. Debian 12's cannot count the instructions of several CPUs.
qemu = Package("qemu", "bookworm-backports", ("qemu-system-x86=1:10.", "qemu-system-data=1:10."))


def main(names: list[str]) -> None:
    """Install the named packages, or all, and print their directories."""
    for tool in ("micromamba", "apt-get"):
        if shutil.which(tool) is None:
            sys.exit(f"{tool} is not on PATH: see the prerequisites in tests/README.md")
    packages = {each.name: each for each in (kubernetes, helm, prometheus, python, etcd, containerd, runc, cni)}
    for name in names or packages:
        print(packages[name].install())


if __name__ == "__main__":
    main(sys.argv[1:])

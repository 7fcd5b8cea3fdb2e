"""The version-pinned programs of the test cluster. `python -m tests.e2e.packages` unpacks them into the test cache.

Calling a package returns the directory of its programs, or skips the test if it is not installed.
Each group of the rotation has its own platform: a kernel for the virtual machines, Kubernetes, containerd and runc.
The programs in the directory KUBERNETES_BIN replace those of the Kubernetes package.
"""

import contextlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from release.interpreter import read_lock
from tests import rotation
from tests.systemd.cache import REPOSITORY, SUITE, cached_path, kept, run

CONTAINERFILE = REPOSITORY / "examples/kubernetes/Containerfile"
BASE_IMAGE, IMAGE_PYTHON = re.search(r"^ARG BASE=(python:([\d.]+).*)$", CONTAINERFILE.read_text(), re.M).groups()
KERNEL = "linux-image-cloud-amd64"  # a metapackage, because the name of a kernel's package changes with each update


@dataclass(frozen=True)
class Package:
    """A set of version-pinned packages that the test cluster needs.

    source: `conda-forge`, or a Debian suite.
    pins: NAME=VERSION, or KERNEL. For Debian this is the start of the version, because its mirrors drop superseded ones.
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
        # runc finds its libraries by an absolute path, and `kept` renames the directory
        prefixes = ["--prefix", str(directory), "--relocate-prefix", str(directory.with_suffix(""))]
        run(["micromamba", "create", "--yes", "--quiet", *prefixes, *channel, *self.pins])

    def _from_debian(self, directory: Path) -> None:
        """Download and unpack Debian packages without installing them.

        A separate apt source list is used, because the suite may be newer than the host's.
        """
        with tempfile.TemporaryDirectory() as work, contextlib.chdir(work):
            Path("lists/partial").mkdir(parents=True)
            Path("sources.list").write_text(f"deb {_debian_mirror()} {self.source} main\n")
            options = [
                *("-qq", f"-oDir::Etc::sourcelist={work}/sources.list", "-oDir::Etc::sourceparts=-"),
                *(f"-oDir::State::lists={work}/lists", f"-oDir::Cache={work}", "-oDir::State::status=/dev/null"),
                *("-oAcquire::Languages=none", "-oAcquire::Retries=3", "-oAPT::Sandbox::User=root"),
            ]
            run(["apt-get", *options, "update"])
            names = _list_kernel_packages(options) if KERNEL in self.pins else [f"{pin}*" for pin in self.pins]
            run(["apt-get", *options, "download", *names])
            for archive in Path().glob("*.deb"):
                run(["dpkg", "--extract", str(archive), str(directory)])


def _list_kernel_packages(apt_options: list[str]) -> list[str]:
    """Return the packages of the suite's current kernel. Newer suites have separate ones for the modules and the image."""
    command = ["apt-cache", *apt_options, "-q=0", "depends", "--recurse", "--important", KERNEL]
    return re.findall(r"^linux-\w+-\d\S+-cloud-amd64$", subprocess.check_output(command, text=True), re.M)


def _debian_mirror() -> str:
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    mirrors = subprocess.check_output(command, text=True).split()
    if not mirrors:
        sys.exit("apt has no Debian mirror: the cluster tests need a Debian host, after `apt-get update`")
    return mirrors[0]


@dataclass(frozen=True)
class Platform:
    """The packages that differ between the groups of the rotation.

    linux: None for the kernel of the virtual machine's own suite.
    """

    linux: Package | None
    kubernetes: str
    containerd: Package
    runc: Package


LINUX_5_10 = Package("linux", "bullseye", (KERNEL,), ".")
LINUX_7 = Package("linux", "trixie-backports", (KERNEL,), ".")
CONTAINERD_1_7 = Package("containerd", "trixie", ("containerd=1.7.24",))  # Debian 12's has no NRI
CONTAINERD_2 = Package("containerd", "forky", ("containerd=2.",))
RUNC_1_1 = Package("runc", "bookworm", ("runc=1.1.5",), "usr/sbin")
RUNC_1_4 = Package("runc", "conda-forge", ("runc=1.4",), "bin")
PLATFORMS = {
    "1": Platform(None, "1.34.3", CONTAINERD_1_7, RUNC_1_1),
    "2": Platform(LINUX_7, "1.34.3", CONTAINERD_2, RUNC_1_4),
    "3": Platform(LINUX_5_10, "1.33.4", CONTAINERD_1_7, RUNC_1_1),
    "4": Platform(None, "1.34.3", CONTAINERD_2, RUNC_1_4),
    "5": Platform(None, "1.34.3", CONTAINERD_2, RUNC_1_4),
    "6": Platform(None, "1.34.3", CONTAINERD_1_7, RUNC_1_1),
    "7": Platform(None, "1.34.3", CONTAINERD_1_7, RUNC_1_1),
    "8": Platform(LINUX_7, "1.34.3", CONTAINERD_2, RUNC_1_4),
    "9": Platform(None, "1.34.3", CONTAINERD_1_7, RUNC_1_1),
    "10": Platform(None, "1.34.3", CONTAINERD_1_7, RUNC_1_1),
    "11": Platform(None, "1.34.3", CONTAINERD_1_7, RUNC_1_1),
    "12": Platform(LINUX_7, "1.34.3", CONTAINERD_2, RUNC_1_4),
    "13": Platform(LINUX_7, "1.34.3", CONTAINERD_2, RUNC_1_4),
    "14": Platform(None, "1.34.3", CONTAINERD_1_7, RUNC_1_1),
    "15": Platform(None, "1.34.3", CONTAINERD_1_7, RUNC_1_1),
}
PLATFORM = PLATFORMS[rotation.current_group()]
KUBERNETES_BIN = Path(os.environ["KUBERNETES_BIN"]).absolute() if os.environ.get("KUBERNETES_BIN") else None


def _read_version(program: Path) -> str:
    output = subprocess.check_output([program, "--version"], text=True)
    return re.search(r"\d+\.\d+\.\d+", output)[0]


KUBERNETES_VERSION = _read_version(KUBERNETES_BIN / "kubelet") if KUBERNETES_BIN else PLATFORM.kubernetes
KUBERNETES_MINOR = KUBERNETES_VERSION.rpartition(".")[0]
IS_1_33 = KUBERNETES_MINOR == "1.33"

kubernetes = Package(
    "kubernetes",
    "conda-forge",
    (f"kubernetes-server={PLATFORM.kubernetes}", f"kubernetes-client={PLATFORM.kubernetes}"),
    "bin",
)
containerd = PLATFORM.containerd
runc = PLATFORM.runc
helm = Package("helm", "conda-forge", ("kubernetes-helm=4.2.0",), "bin")
# Debian's build has no Kubernetes service discovery.
prometheus = Package("prometheus", "conda-forge", ("prometheus=2.34.0",), "bin")
# The build that the Debian package brings, complete with venv and pip. It stands in for that of the image's base.
python = Package("python", "conda-forge", tuple(each.specification for each in read_lock(platform.machine())), "bin")
etcd = Package("etcd", "trixie", ("etcd-server=3.5.16",))
cni = Package("cni", "bookworm", ("containernetworking-plugins=1.1.1",), "usr/lib/cni")
registry = Package("registry", "bookworm", ("docker-registry=2.8.2",))
actionlint = Package("actionlint", "conda-forge", ("actionlint=1.7.12", "shellcheck"), "bin")
# Only for the benchmark `systemd`, which installs it. Debian 12's cannot count the instructions of several CPUs.
qemu = Package("qemu", "bookworm-backports", ("qemu-system-x86=1:10.", "qemu-system-data=1:10."))


def find_kubernetes_program(name: str) -> Path:
    """Return a program of KUBERNETES_BIN, or else that of the package."""
    if KUBERNETES_BIN and (KUBERNETES_BIN / name).exists():
        return KUBERNETES_BIN / name
    return kubernetes() / name


def list_node_programs() -> list[Path]:
    """Return the programs that make a virtual machine a Kubernetes node, and the library that conda-forge's runc needs."""
    runtime = [containerd() / name for name in ("containerd", "containerd-shim-runc-v2", "ctr")]
    return [find_kubernetes_program("kubelet"), *runtime, runc() / "runc", *runc().parent.glob("lib/libseccomp.so.2")]


def describe_platform() -> str:
    """Return the versions that the installed programs report. Each virtual machine reports its own kernel."""
    versions = [f"Linux from {PLATFORM.linux.source if PLATFORM.linux else SUITE}"]
    for program in (find_kubernetes_program("kubelet"), containerd() / "containerd", runc() / "runc"):
        version = _read_version(program)
        versions.append(f"{program.name} {version}")
    return ", ".join(versions)


def main(names: list[str]) -> None:
    """Install the named packages, or all, and print their directories."""
    for tool in ("micromamba", "apt-get"):
        if shutil.which(tool) is None:
            sys.exit(f"{tool} is not on PATH: see the prerequisites in tests/README.md")
    needed = (kubernetes, helm, prometheus, python, etcd, containerd, runc, cni, registry, actionlint)
    packages = {package.name: package for package in needed}
    for name in names or packages:
        print(packages[name].install())
    if not names:
        print(f"platform: {describe_platform()}")


if __name__ == "__main__":
    main(sys.argv[1:])

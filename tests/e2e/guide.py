"""Runs the cluster commands of the guides, as written, in a copy of the checkout."""

import re
import shutil
from pathlib import Path

from tests.e2e.cluster import NODE, Cluster
from tests.e2e.images import base_archive
from tests.e2e.node import TIMEOUT_SECONDS
from tests.systemd.cache import REPOSITORY
from tests.systemd.document import guide_path, select

INSTALLATION = ("Install without a registry", "2. Prepare the node", "3. Deploy")
# The sections that the cluster tests run, by guide.
HEADINGS = {
    "helm.md": ("Install without a registry", "Push the chart", "Deploy without Helm"),
    "kubernetes.md": (
        "1. Build the image",
        "2. Prepare the node",
        "3. Deploy",
        "4. Run a pinned pod",
        "5. Run the Helm test",
        "Change a setting",
        "Start pinned after a reboot",
        "Uninstall",
    ),
    "migration.md": ("1. Enable migration", "2. Turn off the kubelet's policies", "Roll a node back"),
    "monitoring.md": ("With the Prometheus Operator",),
    "queues.md": ("4. Install the accountant", "Install the accountant without Helm"),
    "scheduler.md": ("1. Enable the scheduler", "2. Opt in"),
    "upgrade.md": ("Move from the manifests to Helm", "Remove the Helm release", "Remove the manifests"),
}
SECTIONS = select(HEADINGS)
BUILD_SECONDS = 600


class Guide:
    """A copy of the checkout in which sections of the guides are run.

    outputs: the latest output of each command.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self.clone = cluster, cluster.directory / "clone"
        self.outputs: dict[str, str] = {}
        self.first_doctor = ""  # the output of `pinfold doctor` after the installation
        generated = shutil.ignore_patterns(".git", ".venv*", ".*_cache", ".hypothesis", "__pycache__")
        shutil.copytree(REPOSITORY, self.clone, symlinks=True, ignore=generated)
        cluster.run("buildah", "pull", f"docker-archive:{base_archive()}")

    def follow(self, heading: str) -> None:
        """Run each command of a section; all must succeed."""
        self.run(SECTIONS[heading])

    def run(self, blocks: list[str]) -> None:
        """Run each command of these blocks; all must succeed."""
        for command in commands(blocks):
            timeout = BUILD_SECONDS if command.startswith("make") else TIMEOUT_SECONDS
            self.outputs.pop(command, None)
            self.outputs[command] = self._cluster.run("bash", "-ec", command, cwd=self.clone, timeout=timeout)

    def output(self, part: str) -> str:
        """Return the output of the last command that contains `part`."""
        return [output for command, output in self.outputs.items() if part in command][-1]


def commands(blocks: list[str], registry: str = "localhost") -> list[str]:
    """Return the commands of these blocks, for the test cluster's node and this registry."""
    text = re.sub(r"\bNODE\b", NODE, "\n".join(blocks).replace("\\\n", ""))
    text = re.sub(r"\bTHREADS\b", "1", text)  # the tests expect one reserved CPU
    return re.sub(r"\bREGISTRY\b(?!=)", registry, text).splitlines()


def read_kubelet_reservations() -> dict[int, str]:
    """Return the line that the Kubernetes guide adds to the kubelet's configuration, by the number of threads per core."""
    rows = re.findall(r"(?m)^\| (\d+) \| `(kubeReserved: .*)` \|$", guide_path("kubernetes.md").read_text())
    return {int(threads): f"{line}\n" for threads, line in rows}


def snippet(page: Path, language: str, containing: str = "") -> str:
    """Return the page's only block in this language that contains this text."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.M | re.S)
    (found,) = (block for block in blocks if containing in block)
    return found

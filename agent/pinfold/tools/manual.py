"""The contents of the manual: the pages and data files in docs/, and the files from elsewhere that the pages need.

hatch_build.py runs this file to assemble the installed manual, so the file imports only the standard library.
"""

from pathlib import Path

DATA_FORMATS = frozendict({".json": "JSON", ".yaml": "YAML", ".proto": "Protocol Buffers", ".py": "Python"})
ATTACHMENT_SECTION = "files"
# The files outside docs/ that are installed with the manual: their names there, and their paths in the repository.
# release/deb.py and examples/kubernetes/Containerfile must copy these paths.
ATTACHMENTS = frozendict(
    {
        "changelog.md": "CHANGELOG.md",
        "checkpoint-formats.md": "checkpoints/FORMATS.md",
        "scylladb-tuning.md": "examples/kubernetes/scylladb-tuning.md",
        "vulnerabilities.md": "SECURITY.md",
        "cluster.yaml": "examples/queues/cluster.yaml",
        "noderesourcetopology-crd.yaml": "examples/kubernetes/noderesourcetopology-crd.yaml",
        "pod-level.yaml": "examples/pod-level/pods.yaml",
        "values.yaml": "charts/pinfold/values.yaml",
        "values-autoscaler.yaml": "charts/pinfold/values-autoscaler.yaml",
        "values-two-sockets.yaml": "charts/pinfold/values-two-sockets.yaml",
        "follow.py": "examples/occupancy/follow.py",
        "is_pinned.py": "examples/occupancy/is_pinned.py",
        "room.py": "examples/occupancy/room.py",
        "node_v1.proto": "agent/pinfold/proto/node_v1.proto",
        "podresources_v1.proto": "agent/pinfold/proto/podresources_v1.proto",
        "queues_v1.proto": "agent/pinfold/proto/queues_v1.proto",
    }
)


def find_pages(directory: Path) -> dict[str, Path]:
    """Return a mapping from page name to file for the manual in `directory`, which is installed or a checkout's docs/.

    The page name is the file name, without the ".md" suffix for Markdown files.
    """
    files = {path.name: path for path in sorted(directory.rglob("*"))}
    files |= {name: directory.parent / source for name, source in ATTACHMENTS.items() if name not in files}
    pages = {name.removesuffix(".md"): path for name, path in files.items() if path.suffix == ".md"}
    return pages | {name: path for name, path in files.items() if path.suffix in DATA_FORMATS}


def section_of(page: Path, directory: Path) -> str:
    """Return the section of a page of the manual in `directory`, such as "guides". It is empty at the top level."""
    if not page.is_relative_to(directory):
        return ATTACHMENT_SECTION
    return "/".join(page.relative_to(directory).parts[:-1])

"""Build hook that adds the manual to the wheel, and records the source commit for `pinfold --version`."""

import posixpath
import re
import runpy
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_RELATIVE_LINK = re.compile(r"(?P<image>!?)\[(?P<text>[^\[\]]*)\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)")


def write_manual(root: Path, output: Path) -> None:
    """Write the manual of the source tree `root` to `output`, so that none of its links leaves that directory."""
    contents = runpy.run_path(str(root / "agent/pinfold/tools/manual.py"))
    files = (path.relative_to(root).as_posix() for path in (root / "docs").rglob("*") if path.is_file())
    installed = {source: source.removeprefix("docs/") for source in files}
    installed |= {
        source: f"{contents['ATTACHMENT_SECTION']}/{name}" for name, source in contents["ATTACHMENTS"].items()
    }
    for source, name in installed.items():
        (output / name).parent.mkdir(parents=True, exist_ok=True)
        if source.endswith(".md"):
            text = relink((root / source).read_text(encoding="utf-8"), source, installed)
            (output / name).write_text(text, encoding="utf-8")
        else:
            shutil.copyfile(root / source, output / name)


def relink(text: str, page: str, installed: Mapping[str, str]) -> str:
    """Return a page's text with its links pointed at the installed files. A link to any other file becomes its path.

    page: the path of the page in the repository.
    installed: the path of each file in the installed manual, by its path in the repository.
    """

    def replace(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(page), link["path"]))
        if target in installed:
            path = posixpath.relpath(installed[target], posixpath.dirname(installed[page]) or ".")
            return f"{link['image']}[{link['text']}]({path}{link['anchor'] or ''})"
        if target.startswith("docs/"):  # a missing page stays a dead link, so that tests find it
            return link[0]
        label = link["text"].strip("`")
        if label in target:
            return f"`{label if target.startswith(label) else target}` in the repository"
        return f"{link['text']} (`{target}` in the repository)"

    return _RELATIVE_LINK.sub(replace, text)


class PinfoldHook(BuildHookInterface):  # type: ignore[type-arg]
    """Adds the manual to the wheel as pinfold/docs, and pinfold/commit.txt if the source is a git checkout.

    An sdist already contains its commit.txt. An editable install reads the manual and the commit from the checkout.
    """

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        self._directory = tempfile.TemporaryDirectory()
        if self.target_name == "wheel":
            manual = Path(self._directory.name) / "docs"
            write_manual(Path(self.root), manual)
            build_data["force_include"][str(manual)] = "pinfold/docs"
        if (Path(self.root) / ".git").exists():
            self._write_commit(build_data)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if hasattr(self, "_directory"):
            self._directory.cleanup()

    def _write_commit(self, build_data: dict[str, Any]) -> None:
        result = subprocess.run(
            ["git", "-C", self.root, "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"],
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode:  # for example, another user owns the checkout; --version then prints "unknown"
            self.app.display_warning(f"cannot determine the commit: {result.stderr.strip()}")
            return
        note = Path(self._directory.name) / "commit.txt"
        note.write_text(result.stdout, encoding="ascii")
        package = "pinfold" if self.target_name == "wheel" else "agent/pinfold"
        build_data["force_include"][str(note)] = f"{package}/commit.txt"

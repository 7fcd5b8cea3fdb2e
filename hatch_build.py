"""Build hook that adds the manual to the wheel, and records the source commit for `pinfold --version`."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class PinfoldHook(BuildHookInterface):  # type: ignore[type-arg]
    """Adds docs/ to the wheel as agent/docs, and agent/commit.txt if the source is a git checkout.

    An sdist already contains its commit.txt. An editable install reads the manual and the commit from the checkout.
    """

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        if self.target_name == "wheel":
            build_data["force_include"][str(Path(self.root) / "docs")] = "agent/docs"
        if (Path(self.root) / ".git").exists():
            self._directory = tempfile.TemporaryDirectory()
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
        build_data["force_include"][str(note)] = "agent/commit.txt"

"""The function that the reference of `kubectl pinfold` gives to other programs."""

from __future__ import annotations

from typing import Any

from tests.docs.pages import ROOT, fenced

REFERENCE = ROOT / "docs/reference/commands.md"
_names: dict[str, Any] = {}
exec("".join(fenced(REFERENCE, "python")), _names)
is_pinned = _names["is_pinned"]

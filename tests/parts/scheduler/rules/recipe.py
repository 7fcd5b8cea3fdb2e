"""The function that the reference of `kubectl pinfold` gives to other programs."""

from typing import Any

from tests.docs.pages import ROOT

_names: dict[str, Any] = {}
exec((ROOT / "examples/occupancy/is_pinned.py").read_text(encoding="utf-8"), _names)
is_pinned = _names["is_pinned"]

"""pinfold: decides which CPUs and which NUMA memory every container of a node gets, and holds it to that."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

__version__ = "0.2.0"  # the only definition; run `make generate` after changing it

_PUBLIC_OR_PURE = tuple(f"agent.{room}" for room in ("client", "formats", "model", "policy", "queues", "replay"))


class _EarlierNames:
    """Lets other programs import by earlier names (agent/moved). pinfold's own imports pass by, and load no table."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith(_PUBLIC_OR_PURE):
            return None
        importer = sys._getframe(1)
        while importer.f_back and importer.f_globals.get("__name__", "").startswith("importlib"):
            importer = importer.f_back
        if "agent.moved" not in sys.modules and importer.f_globals.get("__name__", "").startswith("agent."):
            return None
        from agent import moved

        return moved.find_spec(name, path)


sys.meta_path.insert(0, _EarlierNames)

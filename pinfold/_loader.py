"""Imports modules of pinfold's package `agent`, even if the program's own `agent` shadows it.

A shadowed package is loaded from its files under a private name, and its `from agent...` imports are redirected there.
The program's `agent` is never imported, and neither `sys.path` nor `sys.modules["agent"]` is changed, even temporarily.
"""

from __future__ import annotations

import builtins
import importlib
import importlib.util
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import ModuleType

_ROOT = Path(__file__).resolve().parents[1]  # contains both packages, in a wheel and in a checkout
_lock = threading.RLock()


def _is_shadowed() -> bool:
    """Return whether `import agent` would import something other than pinfold's package."""
    if "agent" in sys.modules:
        origin = getattr(sys.modules["agent"], "__file__", None)
    else:
        origin = getattr(importlib.util.find_spec("agent"), "origin", None)
    return origin is None or Path(origin).resolve() != (_ROOT / "agent/__init__.py").resolve()


_SHADOWED = _is_shadowed()


def export(name: str, namespace: dict[str, object]) -> None:
    """Copy the public names of a module of `agent` into another module, as `from NAME import *` would.

    name: the module's full name, such as "agent.client".
    namespace: the globals of the module that re-exports the names.
    """
    module = _load_privately(name) if _SHADOWED else importlib.import_module(name)
    names = getattr(module, "__all__", [each for each in vars(module) if not each.startswith("_")])
    namespace["__all__"] = list(names)
    for each in names:
        namespace[each] = value = getattr(module, each)
        if _SHADOWED and isinstance(value, type):  # pickle looks up a class by its module name
            value.__module__ = str(namespace["__name__"])


def _load_privately(name: str) -> ModuleType:
    """Load a module of `agent` from its file, once, without importing its parent packages."""
    private_name, path = f"pinfold._{name}", _ROOT.joinpath(*name.split("."))
    with _lock:
        if private_name not in sys.modules:
            file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
            spec = importlib.util.spec_from_file_location(private_name, file)
            assert spec is not None
            assert spec.loader is not None
            sys.modules[private_name] = module = importlib.util.module_from_spec(spec)
            vars(module)["__builtins__"] = {**vars(builtins), "__import__": _redirect_import}
            try:
                spec.loader.exec_module(module)
            except BaseException:
                del sys.modules[private_name]
                raise
        return sys.modules[private_name]


def _redirect_import(
    name: str,
    globals: Mapping[str, object] | None = None,
    locals: Mapping[str, object] | None = None,
    fromlist: Sequence[str] | None = (),
    level: int = 0,
) -> ModuleType:
    """Replace `__import__` in privately loaded modules, so that they import each other."""
    if not (name.startswith("agent.") and fromlist):
        return builtins.__import__(name, globals, locals, fromlist or (), level)
    module = _load_privately(name)
    for each in fromlist:
        if not hasattr(module, each):
            setattr(module, each, _load_privately(f"{name}.{each}"))
    return module

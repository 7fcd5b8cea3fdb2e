"""Release tooling: generated documentation, the Helm chart's generated files, the lock files, and the packages (targets.mk).

Every build imports this module first, so it rejects an old Python. It must therefore use no recent syntax.
"""

import sys
from pathlib import Path

PYTHON = "3.15"  # as in .python-version; the packages bring this version

if sys.version_info < (3, 15):  # noqa: UP036
    sys.exit(
        f"pinfold needs Python {PYTHON}, but {sys.executable} is {sys.version.split()[0]}; "
        f"run `uv venv --seed --python {PYTHON}` and `. .venv/bin/activate`, and try again"
    )

# The tools describe this checkout, and `make deb` runs them without an installed pinfold.
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "agent"))

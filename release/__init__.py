"""Release tooling: generated documentation, the Helm chart's generated files, the lock file, and the packages (targets.mk).

Every build imports this module first, so it rejects an old Python. It must therefore use no recent syntax.
"""

import sys
from pathlib import Path

OLDEST_PYTHON = (3, 11)  # as requires-python in pyproject.toml

if sys.version_info < OLDEST_PYTHON:
    sys.exit(
        f"pinfold needs Python {OLDEST_PYTHON[0]}.{OLDEST_PYTHON[1]} or later, but {sys.executable} is "
        f"{sys.version.split()[0]}; build on another machine, or see docs/guides/systemd.md"
    )

# The tools describe this checkout, and `make deb` runs them without an installed pinfold.
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "agent"))

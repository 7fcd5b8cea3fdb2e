"""The test suite. CONTRIBUTING.md describes its tiers."""

import os
import sys

# Tests start the agent hundreds of times. Without cached bytecode, each start takes twice as long.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

"""Pytest marks that depend on the user who runs the tests."""

import os

import pytest

# `pinfold demo` and `pinfold run --directory` create cgroups on the host if they may.
real_as_root = pytest.mark.real if os.geteuid() == 0 else lambda test: test

"""Runs `kubectl pinfold` against the test cluster."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path


def plugin(cluster, *arguments, **options):
    """Run the plugin through kubectl, and return its output and errors."""
    path = f"PATH={Path(sys.executable).parent}{os.pathsep}$PATH"
    return cluster.run("sh", "-c", f'{path} exec kubectl pinfold "$@"', "sh", *arguments, **{"check": False, **options})


def listed(cluster, *arguments, **options):
    return json.JSONDecoder().raw_decode(plugin(cluster, *arguments, "-o", "json", **options))[0]

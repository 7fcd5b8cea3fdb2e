"""Runs `kubectl pinfold` against the test cluster."""

import json
import os
import sys
from pathlib import Path


def run_with_plugin(cluster, script, *arguments, **options):
    """Run shell commands, with the plugin installed, until one fails."""
    path = f"PATH={Path(sys.executable).parent}{os.pathsep}$PATH"
    return cluster.run("bash", "-ec", f"{path}\n{script}", "bash", *arguments, **options)


def plugin(cluster, *arguments, **options):
    """Run the plugin through kubectl, and return its output and errors."""
    return run_with_plugin(cluster, 'exec kubectl pinfold "$@"', *arguments, **{"check": False, **options})


def listed(cluster, *arguments, **options):
    return json.JSONDecoder().raw_decode(plugin(cluster, *arguments, "-o", "json", **options))[0]

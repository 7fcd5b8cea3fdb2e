"""Renders the chart, and reads the agent's pod and configuration from the result."""

import json
from pathlib import PurePosixPath

import pytest
import yaml

from pinfold.config.schema import Config
from release.chart import render
from tests.chart.helm import objects_by_name
from tests.e2e import packages


@pytest.fixture
def rendered(tmp_path):
    """A function that renders the chart with the given values, and returns the objects by "Kind/name"."""

    def objects(values, *flags):
        (tmp_path / "values.json").write_text(json.dumps(values))
        text = render(str(packages.helm() / "helm"), f"--values={tmp_path}/values.json", *flags)
        return objects_by_name(text)

    return objects


def config(objects, name="pinfold"):
    return Config.model_validate(yaml.safe_load(objects[f"ConfigMap/{name}"]["data"]["config.yaml"]))


def pod(objects, name="pinfold"):
    return objects[f"DaemonSet/{name}"]["spec"]["template"]


def host_path(template, path):
    """Return the host path that is mounted at `path` in the first container."""
    spec = template["spec"]
    volumes = {each["name"]: each.get("hostPath", {}).get("path") for each in spec["volumes"]}
    for mount in (spec.get("initContainers") or spec["containers"])[0]["volumeMounts"]:
        if PurePosixPath(path).is_relative_to(mount["mountPath"]):
            return str(volumes[mount["name"]] / PurePosixPath(path).relative_to(mount["mountPath"]))
    return None

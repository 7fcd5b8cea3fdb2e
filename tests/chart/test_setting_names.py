"""The chart's schema rejects the settings that `pinfold config check` rejects because the agent would ignore them."""

import json
import subprocess

import pytest

from release.chart import render
from tests.e2e import packages
from tests.harness.ignored_settings import IGNORED, VALID

pytestmark = pytest.mark.real


def helm_error(tmp_path, values):
    """Return Helm's error for these values, or "" if the chart renders."""
    (tmp_path / "values.json").write_text(json.dumps(values))
    try:
        render(str(packages.helm() / "helm"), f"--values={tmp_path}/values.json")
    except subprocess.CalledProcessError as error:
        return error.stderr
    return ""


@pytest.mark.parametrize(("config", "key"), [each[:2] for each in IGNORED])
def test_ignored_setting_is_rejected_by_name(tmp_path, config, key):
    name = key.rpartition(".")[2].replace("/", "")
    for values in ({"config": config}, {"pools": {"a": {"config": config}}}):
        error = helm_error(tmp_path, values)
        assert "schema" in error
        assert name in error.replace("/", "")


@pytest.mark.parametrize("config", VALID)
def test_valid_setting_is_accepted(tmp_path, config):
    assert helm_error(tmp_path, {"config": config}) == ""


def test_invalid_client_group_name_is_rejected(tmp_path):
    assert "Big" in helm_error(tmp_path, {"config": {"podResources": {"clients": {"Big": {"socket": "/a"}}}}})


@pytest.mark.parametrize("key", ["kubeReserved", "systemReserved"])
def test_pool_can_set_a_reservation_to_null(tmp_path, key):
    assert helm_error(tmp_path, {"pools": {"a": {"config": {key: None}}}}) == ""

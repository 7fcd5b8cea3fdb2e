"""The chart accepts the values of earlier releases (fixtures/stored-*/chart), and renders a valid configuration for them."""

import json
import re
import shutil

import pytest
import yaml
from click.testing import CliRunner

from pinfold import __version__
from pinfold.commands.config.command import check
from release.chart import CHART, ROOT
from tests.chart.helm import helm, objects_by_name
from tests.harness.agents import TWO_SOCKETS
from tests.release.earlier import COMMITS

pytestmark = pytest.mark.real
EARLIER = list(COMMITS)
STORED = {version: path for version in EARLIER if (path := ROOT / f"fixtures/stored-{version}/chart").exists()}
USER_VALUES = [
    pytest.param(version, values, id=f"{version}-{name}")
    for version, path in STORED.items()
    for name, values in yaml.safe_load((path / "user-values.yaml").read_text()).items()
]


def template(chart, values):
    flags = ["--kube-version=1.34.0", "--values=-"]
    if "requiredPlugin" in values:
        flags.append("--api-versions=admissionregistration.k8s.io/v1beta1/MutatingAdmissionPolicy")
    return helm("template", "pinfold", chart, *flags, stdin=json.dumps(values))


def with_defaults_of(version, directory):
    """Return today's chart as `--reuse-values` sees it, which replaces its defaults with those of the installed chart."""
    chart = shutil.copytree(CHART, directory / "chart")
    shutil.copy(STORED[version] / "values.yaml", chart)
    return chart


def test_every_release_with_a_chart_has_stored_values():
    packaged = re.findall(r"^pinfold \((\S+)\)", (ROOT / "debian/changelog").read_text(), re.M)
    assert set(packaged) - set(EARLIER) == {__version__}
    assert ["0.1.0", *STORED] == EARLIER


@pytest.mark.parametrize("flag", ["reuse-values", "reset-then-reuse-values"])
@pytest.mark.parametrize(("version", "values"), USER_VALUES)
def test_values_of_a_release_give_a_valid_configuration(tmp_path, version, values, flag):
    done = template(with_defaults_of(version, tmp_path) if flag == "reuse-values" else CHART, values)
    if (version, flag) == ("0.2.0", "reuse-values"):  # its defaults lack two sections
        assert "use --reset-then-reuse-values instead" in done.stderr
        return
    assert done.returncode == 0, done.stderr
    objects = objects_by_name(done.stdout)
    objects.pop("ConfigMap/pinfold-scheduler", None)  # kube-scheduler's own
    texts = [each["data"]["config.yaml"] for each in objects.values() if "config.yaml" in each.get("data", ())]
    assert len(texts) > len(values.get("pools", ()))
    for text in texts:
        (tmp_path / "config.yaml").write_text(text)
        flags = [
            "--config",
            str(tmp_path / "config.yaml"),
            "--sysroot",
            str(TWO_SOCKETS),
            "--set",
            "sources.kubelet=null",
        ]
        result = CliRunner().invoke(check, flags, standalone_mode=False)
        assert (result.exception, result.return_value) == (None, 0), result.output


@pytest.mark.parametrize("version", list(STORED)[1:])
def test_reused_defaults_give_the_agent_no_requests(tmp_path, version):
    objects = objects_by_name(template(with_defaults_of(version, tmp_path), {}).stdout)
    (container,) = objects["DaemonSet/pinfold"]["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["requests"] == {"cpu": "0", "memory": "0"}


@pytest.mark.parametrize("tag", [*EARLIER, "v0.2.0", f"0.3.0@sha256:{'0' * 64}"])
def test_image_tag_of_an_earlier_release_is_rejected(tag):
    assert f"image.tag is {tag}, an earlier release" in template(CHART, {"image": {"tag": tag}}).stderr


@pytest.mark.parametrize("tag", [__version__, "0.3.0-patched", "0.1.7", "latest"])
def test_other_image_tag_is_used(tag):
    assert f'image: "localhost/pinfold:{tag}"' in template(CHART, {"image": {"tag": tag}}).stdout


@pytest.mark.parametrize("enforcement", [{"backend": "cri"}, {"containersOnly": True}])
@pytest.mark.parametrize("prefix", ["", "pools.a."])
def test_error_for_the_cri_backend_names_the_replacement(enforcement, prefix):
    values = {"config": {"enforcement": enforcement}}
    error = template(CHART, {"pools": {"a": values}} if prefix else values).stderr
    assert f": {prefix}config.enforcement: " in error
    assert "set backend to cgroup" in error


def test_containers_only_false_is_accepted():
    assert template(CHART, {"config": {"enforcement": {"containersOnly": False}}}).returncode == 0

"""`python -m release.chart HELM` updates the chart's generated files, and renders examples/kubernetes from the chart."""

import json
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import yaml

from pinfold import __version__
from release.chart_schema import values_schema

ROOT = Path(__file__).resolve().parents[1]
CHART = ROOT / "charts/pinfold"
EXAMPLES = ROOT / "examples/kubernetes"
NAMESPACE = "kube-system"
# The address is reserved for documentation; queues-install.sh replaces it.
WITH_ACCOUNTANT = ("--set=accountant.enabled=true", "--set=accountant.networkPolicy.webhookCallers={192.0.2.1/32}")

_HEADER = "# Generated from charts/pinfold by `make generate`.\n"
_SOURCE = re.compile(r"^---\n# Source: pinfold/templates/(\S+)\n", re.M)
_HOOK_ANNOTATIONS = re.compile(r'^ *annotations: \{"helm\.sh/hook".*\n', re.M)
_CA_BUNDLE = re.compile(r"^ *caBundle: .*\n", re.M)
_CONFIG_COPY = re.compile(r'(pinfold\.dev/config: )".*')


def chart_files() -> Mapping[Path, str]:
    """Return the content of the files that can be generated without Helm."""
    presets = yaml.safe_load((CHART / "files/distributions.yaml").read_text())
    metadata = (CHART / "Chart.yaml").read_text()
    return {
        CHART / "Chart.yaml": re.sub(r"^(version|appVersion): .*", rf"\1: {__version__}", metadata, flags=re.M),
        CHART / "values.schema.json": json.dumps(values_schema(presets), indent=1) + "\n",
        CHART / "files/alerts.yaml": (ROOT / "docs/monitoring/alerts.yaml").read_text(),
        CHART / "files/dashboard.json": (ROOT / "docs/monitoring/dashboard.json").read_text(),
    }


def example_files(helm: str) -> Mapping[Path, str]:
    """Return the content of the manifests that are rendered from the chart."""
    default = _by_template(render(helm))
    queues = _by_template(render(helm, *WITH_ACCOUNTANT))
    texts = {
        **{name: default[name] for name in ("noderesourcetopology-crd.yaml", "own-node-policy.yaml", "rbac.yaml")},
        "daemonset.yaml": _CONFIG_COPY.sub(r'\1"" # filled in by kustomization.yaml', default["daemonset.yaml"]),
        "cleanup.yaml": _HOOK_ANNOTATIONS.sub("", default["cleanup.yaml"]),
        "migration-patch.yaml": _migration_patch(helm),
        **{name: queues[name] for name in ("queues.yaml", "queues-network-policy.yaml")},
        "queues-webhook.yaml": _CA_BUNDLE.sub("", queues["queues-webhook.yaml"]),
    }
    return {EXAMPLES / name: _HEADER + text for name, text in texts.items()}


def render(helm: str, *flags: str) -> str:
    """Return the output of `helm template`. Raises CalledProcessError, whose `stderr` has Helm's message."""
    command = [helm, "template", "pinfold", str(CHART), f"--namespace={NAMESPACE}", "--kube-version=1.34.0", *flags]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def _by_template(rendered: str) -> dict[str, str]:
    _, *parts = _SOURCE.split(rendered)
    documents: dict[str, list[str]] = {}
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        documents.setdefault(name, []).extend(_unwrap_list(text.strip() + "\n"))
    return {name: "---\n".join(sorted(texts, key=_rank_document)) for name, texts in documents.items()}


def _unwrap_list(document: str) -> list[str]:
    """Return the documents that the template `pinfold.list` has wrapped, or else the document itself."""
    if not document.startswith("apiVersion: v1\nkind: List\n"):
        return [document]
    _, *items = re.split(r"^  - ", document, flags=re.M)
    return [re.sub(r"^ {4}", "", item, flags=re.M) for item in items]


def _rank_document(text: str) -> int:
    """Helm sorts by kind. The file's introduction belongs first, and a policy before the permissions that it limits."""
    is_policy = "\nkind: ValidatingAdmissionPolicy" in text
    if text.startswith("#") and not is_policy:
        return 0
    return 1 if is_policy else 2


def _migration_patch(helm: str) -> str:
    *_, daemonset = yaml.safe_load_all(_by_template(render(helm, "--set=migration.enabled=true"))["daemonset.yaml"])
    pod = daemonset["spec"]["template"]["spec"]
    patch = {
        "apiVersion": daemonset["apiVersion"],
        "kind": daemonset["kind"],
        "metadata": {"name": "pinfold", "namespace": NAMESPACE},
        "spec": {"template": {"spec": {"containers": pod["containers"][1:], "volumes": pod["volumes"][-1:]}}},
    }
    comment = "# A patch for kustomization.yaml that adds the migration container; see `pinfold docs migration`.\n"
    return comment + str(yaml.safe_dump(patch, sort_keys=False, default_flow_style=None, width=120))


def _write(files: Mapping[Path, str]) -> None:
    for path, text in files.items():
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    _write(chart_files())
    try:
        _write(example_files(sys.argv[1]))
    except subprocess.CalledProcessError as error:
        sys.exit(error.stderr)

"""Every reader of YAML refuses a small file whose aliases or merge keys expand without bound."""

import click
import pytest

from pinfold.commands.common.options import parse_config_overrides
from pinfold.config.yaml_file import read_yaml
from pinfold.errors import AgentError
from pinfold.parts.queues.accountant.object_files import ObjectFiles
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.pods.formats.workloads.pod_templates import decode_templates
from pinfold.support.kube.kubeconfig import read_kubeconfig

HEAD = "apiVersion: v1\nkind: List\n"
MAPPING = "m: &m {" + ", ".join(f"k{number}: 1" for number in range(300)) + "}\n"
BOMBS = {
    "merge keys in items without a kind": HEAD + MAPPING + "items:\n" + "- {<<: *m}\n" * 3000,
    "merge keys in items with a kind": HEAD + MAPPING + "items:\n" + "- {<<: *m, kind: A}\n" * 3000,
    "aliases as items": HEAD + MAPPING + "items:\n" + "- *m\n" * 3000,
    "a long string": HEAD + f"s: &s {'x' * 20_000}\nitems: [{'*s, ' * 3000}]\n",
    "a long key": HEAD + f"m: &m {{? {'x' * 20_000} : 1}}\nitems: [{'*m, ' * 3000}]\n",
    "a document just below the limit on values": HEAD + MAPPING + f"items: [{'*m, ' * 300}]\n",
}


def read_manifest_file(path):
    raise decode_manifests(path.read_bytes(), path.name).problems[0]


READERS = {
    "queue objects": lambda path: ObjectFiles([path]).read(),
    "manifest directory": read_manifest_file,
    "pod files": lambda path: decode_templates(path.read_bytes(), path.name),
    "configuration": read_yaml,
    "kubeconfig": read_kubeconfig,
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("bomb", BOMBS)
def test_expanding_file_is_refused_with_its_line(tmp_path, bomb, reader):
    path = tmp_path / "bomb.yaml"
    path.write_text(BOMBS[bomb])
    with pytest.raises(AgentError, match=r"bomb\.yaml:\d+: (aliases expand the document|the document expands to more)"):
        READERS[reader](path)


@pytest.mark.parametrize("bomb", BOMBS)
def test_expanding_value_of_set_is_refused(bomb):
    with pytest.raises(click.BadParameter, match=r"aliases expand the document|expands to more than"):
        parse_config_overrides((f"node.maxPods={BOMBS[bomb]}",))

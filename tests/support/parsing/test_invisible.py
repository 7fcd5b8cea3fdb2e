"""Invisible characters are reported in keys and indentation, and are ordinary text elsewhere."""

import json
import sys
import unicodedata
from pathlib import Path

import pytest
import yaml

from pinfold.config.yaml_file import ConfigError, read_yaml
from pinfold.parts.queues.accountant.object_files import ObjectFileError, read_objects
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.support.parsing.documents import read_value
from pinfold.support.parsing.invisible import find_invisible_character

CHARACTERS = "\u00a0\u2003\u202f\u3000\u200b\u200d\u2060\u200e\u202e\u2066\ufeff\u00ad\u3164"
POD = """\
apiVersion: v1
kind: Pod
metadata:
  name: web

spec:
  containers:
    - name: main
      args:
        - one
        - two
      # the sizes
      resources:
        limits:
          cpu: 2
          memory: 1Gi
"""
LIST = (
    "apiVersion: v1\nitems:\n- " + yaml.safe_dump(yaml.safe_load(POD)).replace("\n", "\n  ").rstrip() + "\nkind: List\n"
)
JSON = json.dumps(yaml.safe_load(POD), indent=2)


def variants_with_character(text: str, character: str) -> list[tuple[int, str]]:
    """Return (line number, text) variants with the character inserted into the indentation or after a key."""
    lines, found = text.splitlines(), []
    for number, line in enumerate(lines):
        depth = len(line) - len(line.lstrip(" "))
        forms = {line[:at] + character + line[at + cut :] for at in range(depth + 1) for cut in (0, at < depth)}
        forms.add(line.replace('":', f'{character}":', 1) if '":' in line else line.replace(":", f"{character}:", 1))
        forms.add(line.replace(": ", f":{character}", 1))
        forms.add(f"{line} {character}" if line.endswith(":") else line)
        found += [(number + 1, "\n".join([*lines[:number], each, *lines[number + 1 :], ""])) for each in forms - {line}]
    return [(number, each) for number, each in found if not each.startswith("\ufeff")]  # a byte order mark


def combine_texts_and_characters():
    """Yield every combination. The default suite has each character in one kind of text, and two in all kinds."""
    texts = {"yaml": POD, "crlf": POD.replace("\n", "\r\n"), "json": JSON}
    for turn, (kind, text) in enumerate(texts.items()):
        for index, character in enumerate(CHARACTERS):
            is_quick = index % len(texts) == turn or character in "\u00a0\ufeff"
            yield pytest.param(text, character, id=f"{kind}-{character!a}", marks=() if is_quick else pytest.mark.long)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(("text", "character"), list(combine_texts_and_characters()))
def test_invisible_character_in_manifest_is_reported_with_line_number(text: str, character: str) -> None:
    for line, each in variants_with_character(text, character):
        found = decode_manifests(each.replace("\n", "\r\n" if "\r" in text else "\n").encode(), "web.yaml")
        assert not found.pods, each
        assert f"web.yaml:{line}: invisible character U+{ord(character):04X}" in str(found.problems[0]), each


@pytest.mark.parametrize("character", "\u00a0\u200b\u3164", ids=ascii)
@pytest.mark.parametrize("text", [POD, LIST, JSON], ids=["yaml", "kubectl", "json"])
def test_invisible_character_in_queue_file_is_reported_with_line_number(text: str, character: str) -> None:
    for line, each in variants_with_character(text, character):
        with pytest.raises(ObjectFileError, match=rf"q.yaml:{line}: invisible character U\+{ord(character):04X}"):
            list(read_objects(each, "q.yaml"))


def test_invisible_character_is_rejected_in_pinfold_config_but_allowed_in_kubelet_config(tmp_path: Path) -> None:
    path = tmp_path / "config.yaml"
    path.write_text("cpuManagerPolicy: static\nfeatureGates:\n  \u00a0PodLevelResources: false\n")
    with pytest.raises(ConfigError, match=r"config.yaml:3: invisible character U\+00A0 \(no-break space\)"):
        read_yaml(path)
    assert read_yaml(path, as_kubelet=True)[0]["cpuManagerPolicy"] == "static"


@pytest.mark.parametrize(
    "line", ["maxPods:\u00a0110", "kubeReserved:\u00a0\n  cpu: 500m", "\u00a0 a: 1\n   b: 2"], ids=ascii
)
def test_invisible_character_is_named_if_it_makes_a_kubelet_config_invalid(tmp_path: Path, line: str) -> None:
    path = tmp_path / "config.yaml"
    path.write_text(f"# the kubelet\n{line}\nkind: KubeletConfiguration\n")
    with pytest.raises(ConfigError, match=r"config.yaml:2: invisible character U\+00A0"):
        read_yaml(path, as_kubelet=True)


def test_byte_order_mark_in_middle_of_file_is_reported() -> None:
    found = decode_manifests(f"\ufeff{POD}---\n\ufeff{POD}".encode(), "all.yaml")
    assert len(found.pods) == 1
    assert "all.yaml:18: invisible character U+FEFF" in str(found.problems[0])


@pytest.mark.parametrize("character", CHARACTERS, ids=ascii)
@pytest.mark.parametrize(
    "text",
    [
        "a: xQy\n",
        "a: Qx\nb:\n  - Qy\n  - note:Qz\n",
        "# Qcomment: Q\na: 1 #Q\n",
        "a: |\n  Qkey: Qvalue\n  Q\nb: >\n  Qfolded\n",
        'a: "x\n  Qy"\n',
        '{"a": "Q\\": Q", "b": ["Q"]}',
    ],
)
def test_invisible_characters_are_allowed_in_values_comments_and_block_scalars(text: str, character: str) -> None:
    text = text.replace("Q", character)
    expected = json.loads(text) if text.startswith("{") else yaml.load(text, yaml.CSafeLoader)
    assert read_value(text).value == expected
    assert list(read_objects(text, "q.yaml")) == [expected]


def test_unrelated_syntax_error_is_not_attributed_to_invisible_character() -> None:
    found = decode_manifests("a: |\n  \u00a0x\nb: y\u00a0z\n c: [\n".encode(), "web.yaml")
    assert "invalid YAML" in str(found.problems[0])


@pytest.mark.long(light=True)
def test_detects_every_unicode_space() -> None:
    spaces = [each for each in map(chr, range(128, sys.maxunicode)) if unicodedata.category(each) == "Zs"]
    assert [find_invisible_character(each) for each in spaces] == spaces

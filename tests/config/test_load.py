"""Tests of loading the configuration: precedence of files and flags, origins of values, and error messages."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from pinfold.commands.common.options import parse_config_overrides
from pinfold.commands.config.command import command
from pinfold.config.load import ConfigError, LoadedConfig, load
from pinfold.config.resolve.managers import compute_reserved_resources
from pinfold.config.schema import Config
from pinfold.config.yaml_file import MAX_VALUES, read_yaml
from pinfold.model.quantity import Quantity
from tests.harness.nodes import GIB, machine
from tests.policies.cpu_machines import regular


def loaded(directory: Path, text: str, *set_flags: str, **drop_ins: str) -> LoadedConfig:
    """Load a configuration.

    text: the content of config.yaml.
    drop_ins: the files in config.d, by name.
    """
    path = directory / "config.yaml"
    path.write_bytes(text.encode())
    for name, content in drop_ins.items():
        (directory / "config.d").mkdir(exist_ok=True)
        (directory / "config.d" / f"{name}.yaml").write_text(content)
    return load(path, parse_config_overrides(set_flags))


def test_drop_ins_are_merged_by_key_including_nested_sections(tmp_path: Path) -> None:
    main = "sources: {manifests: {path: /m}}\nhttp: {port: 1}\nsystemReserved: {cpu: '1', memory: 1Gi}\n"
    found = loaded(
        tmp_path, main, a="sources: {manifests: {periodSeconds: 5.0}}\n", b="systemReserved: {memory: 2Gi}\n"
    )
    manifests = found.config.sources.manifests
    assert manifests is not None
    assert (manifests.path, manifests.periodSeconds) == ("/m", 5.0)
    assert found.config.systemReserved == {"memory": "2Gi"}
    assert found.config.http.port == 1
    assert found.find_key_origin("sources.manifests.path").endswith("config.yaml:1")
    assert found.find_key_origin("sources.manifests.periodSeconds").endswith("a.yaml:1")
    assert "systemReserved.cpu" not in found.origins
    assert found.find_key_origin("state.directory") == "default"


def test_drop_in_can_disable_a_section(tmp_path: Path) -> None:
    found = loaded(tmp_path, "sources: {manifests: {path: /m}}\n", a="sources: {manifests: null}\n")
    assert found.config.sources.manifests is None


@pytest.mark.parametrize(
    ("flags", "key", "value"),
    [
        (["reservedSystemCPUs=0"], "reservedSystemCPUs", "0"),
        (["reservedSystemCPUs=0,16"], "reservedSystemCPUs", "0,16"),
        (["kubeletVersion=1.37"], "kubeletVersion", "1.37"),
        (["systemReserved.cpu=1"], "systemReserved", {"cpu": "1"}),
        (["evictionHard.memory.available=5%"], "evictionHard", {"memory.available": "5%"}),
        (["cpuManagerPolicyOptions.full-pcpus-only=true"], "cpuManagerPolicyOptions", {"full-pcpus-only": "true"}),
        (["featureGates.PodLevelResources=false"], "featureGates", {"PodLevelResources": False}),
        (["reservedMemory=[{numaNode: 0, limits: {memory: 1Gi}}]"], "reservedMemory", None),
        (["podResources.mode=0600"], "podResources.mode", "0600"),
        (["node.maxPods=7"], "node.maxPods", 7),
        (["sources.manifests=null", "sources.manifests.path=/m"], "sources.manifests.path", "/m"),
        (["podResources.clients.team-a.socket=/s"], "podResources.clients", None),
    ],
)
def test_command_line_override_is_converted_to_the_field_type(
    tmp_path: Path, flags: list[str], key: str, value: object
) -> None:
    found = loaded(tmp_path, "", *flags)
    have: Any = found.config
    for step in key.split("."):
        have = getattr(have, step)
    assert have if value is None else have == value
    assert found.find_key_origin(flags[-1].partition("=")[0]) == "flag"


@pytest.mark.parametrize("flag", ["node.maxPods", "=1", "a..b=1", "node.maxPods=[1", "node.maxPods=!x 1"])
def test_malformed_command_line_override_is_a_usage_error(flag: str) -> None:
    with pytest.raises(click.BadParameter):
        parse_config_overrides((flag,))


def alias_bomb(link: str) -> str:
    """Return nine lines of YAML that expand to 10^8 values."""
    links = [link.format(", ".join([f"*a{number}"] * 10), number + 1) for number in range(8)]
    return "\n".join(["a0: &a0 {x: 1}", *links])


@pytest.mark.parametrize(
    ("text", "flags", "said"),
    [
        ("nodes: {}\n", [], "config.yaml:1: nodes: unknown key"),
        ("node:\n  maxPod: 1\n", [], "config.yaml:2: node.maxPod: unknown key"),
        ("node: yes\n", [], "config.yaml:1: node: expected a mapping (KEY: VALUE)"),
        ("node: {maxPods: many}\n", [], "config.yaml:1: node.maxPods"),
        (
            "node: {maxPods: 1}\nnode: {maxPods: 2}\n",
            [],
            "config.yaml:2: duplicate key 'node', first defined in line 1",
        ),
        ("node: {maxPods: 2001-99-99}\n", [], "config.yaml:1: node.maxPods"),
        ("node: {maxPods: !!int x}\n", [], "config.yaml:1: node.maxPods"),
        ("node: [\n", [], "invalid YAML"),
        ("node: &n {a: *n}\n", [], "undefined or recursive"),
        ("node: &n [*n]\n", [], "undefined or recursive"),
        (f"a: {'[' * 2000}\n", [], "nest"),  # libyaml's limit, or else pinfold's
        ("a: \0\n", [], "NUL characters"),
        (alias_bomb("a{1}: &a{1} [{0}]"), [], "aliases expand the document"),
        (alias_bomb("a{1}: &a{1} {{<<: {{b: [{0}]}}}}"), [], "aliases expand the document"),
        ("state: {directory: ''}\n", [], "config.yaml:1: state.directory"),
        ("", ["control.socket="], "flag: control.socket"),
        ("", ["podResources.clients.a.socket="], "flag: podResources.clients.a.socket"),
        ("- a\n", [], "expected a mapping (KEY: VALUE), found a list"),
        ("node: text\n", ["node.maxPods=1"], "flag: node.maxPods: node is not a mapping"),
        ("", ["node=5", "node.maxPods=1"], "flag: node.maxPods: node is not a mapping"),
        ("", ["zork=1"], "flag: zork: unknown key"),
        ("kubeletConfig: /nonexistent/kubelet.yaml\n", [], "/nonexistent/kubelet.yaml: No such file"),
    ],
)
def test_configuration_error_names_the_invalid_key(tmp_path: Path, text: str, flags: list[str], said: str) -> None:
    with pytest.raises(ConfigError) as refused:
        loaded(tmp_path, text, *flags)
    assert said in str(refused.value)
    assert refused.value.hint


@pytest.mark.parametrize(
    ("text", "said", "hint"),
    [
        ("cpuManagerPolcy: static\n", "unknown key", "did you mean cpuManagerPolicy?"),
        ("http: {prot: 1}\n", "http.prot: unknown key", "did you mean http.port?"),
        ("podresources: {}\n", "unknown key", "did you mean podResources?"),
        ("zork: 1\n", "unknown key", "see `pinfold docs configuration`"),
        (
            "config: {cpuManagerPolicy: static}\nimage: {}\n",
            "config: unknown key",
            "only the content of `config` belongs",
        ),
        ("enforcement: {periodSeconds: 10s}\n", "expected a number of seconds (given: '10s')", "docs"),
        ("enforcement: {periodSeconds: '1.5'}\n", "expected a number, without quotes", "docs"),
        ("queues: {lease: {durationSeconds: 1m}}\n", "expected a whole number of seconds (given: '1m')", "docs"),
        ("http: {port: http}\n", "expected an integer (given: 'http')", "docs"),
        (
            "http: {port: '9557'}\n",
            "expected an integer, without quotes (given: '9557')",
            "pinfold docs configuration",
        ),
        ("kubeletVersion: 1.36\n", "put the value in quotes (given: 1.36)", "pinfold docs configuration"),
        (
            "control: {socket: 7}\n",
            "expected a string; put the value in quotes (given: 7)",
            "pinfold docs configuration",
        ),
        (
            "podResources: {mode: 0660}\n",
            "expected a string; put the value in quotes (given: 0660)",
            "pinfold docs configuration",
        ),
        (
            "podResources: {mode: rw}\n",
            'three octal digits in quotes, such as "0660"',
            "pinfold docs configuration",
        ),
        (
            "featureGates: {PodLevelResources: 'yes'}\n",
            "expected true or false, without quotes",
            "pinfold docs configuration",
        ),
        (
            "http: {address: 0.0.0.0}\n",
            "config.yaml:1: http: address 0.0.0.0: a non-loopback address requires certificate",
            "docs",
        ),
        (
            "enforcement:\n  eviction: {}\n",
            "config.yaml:2: enforcement.eviction: only kubelet-managed pods can be",
            "docs",
        ),
    ],
)
def test_errors_are_readable_and_suggest_similar_keys(tmp_path: Path, text: str, said: str, hint: str) -> None:
    with pytest.raises(ConfigError) as refused:
        loaded(tmp_path, text)
    assert said in str(refused.value)
    assert hint in refused.value.hint
    assert "Input" not in str(refused.value)


@pytest.mark.parametrize(
    ("threshold", "expected"),
    [
        ("100Mi", 100 << 20),
        ("5%", 3435973888),  # rounded like the kubelet's 32-bit floats
        ("0.5%", 343597376),
        ("0%", 0),
        ("100%", 0),
        ("100.0%", 64 * GIB),
        ("-1Gi", "is negative"),
        ("-5%", "is negative"),
        ("101%", "exceeds 100%"),
        ("1e99999999%", "is neither a quantity nor a percentage"),
        ("some", "is neither a quantity nor a percentage"),
        ("%", "is neither a quantity nor a percentage"),
        ("1_0%", "is neither a quantity nor a percentage"),
        ("nan%", "is neither a quantity nor a percentage"),
    ],
)
def test_eviction_threshold_is_a_quantity_or_a_percentage(threshold: str, expected: int | str) -> None:
    config = Config(evictionHard={"memory.available": threshold})
    if isinstance(expected, str):
        with pytest.raises(ConfigError, match=expected):
            compute_reserved_resources(machine(regular(8)), config)
        return
    amounts: Mapping[str, Quantity] = compute_reserved_resources(machine(regular(8)), config)
    assert amounts["memory"].number == expected


def test_config_show_prints_the_origin_of_every_value(tmp_path: Path) -> None:
    path = tmp_path / "config.yaml"
    path.write_text("reports:\n  kubernetes:\n    force: true\nqueues: {api: {port: 1}}\nfeatureGates: {A: true}\n")
    done = CliRunner().invoke(
        command, ["show", "--config", str(path), "--set", "resize.exclusive=true", "--set", "http={port: 1}"]
    )
    assert {
        f"reports.kubernetes.force: true  # {path}:3",
        "reports.kubernetes.events: true  # default",
        f"queues.api.port: 1  # {path}:4",
        "queues.grpc.port: 0  # default",
        "resize.exclusive: true  # flag",
        "http.port: 1  # flag",
        'http.address: "127.0.0.1"  # default',
        'nodeService.mode: "0660"  # default',
        f'featureGates: {{"A": true}}  # {path}:5',
        "reports.spool: null  # default",
    } <= set(done.output.splitlines())


KUBELET = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n"


def kubelet_memory(tmp_path: Path, text: str, *drop_ins: str, gib: int = 16) -> int:
    """Return the memory that a node reserves with this kubelet --config file ("" for none) and these drop-ins."""
    directory = tmp_path / "kubelet.conf.d"
    (directory / "below").mkdir(parents=True)
    for number, each in enumerate(drop_ins):
        (directory / ("below" if number else "") / f"{number}.conf").write_text(KUBELET + each)
    (directory / "9.conf.bak").write_text(KUBELET + "evictionHard: {memory.available: 5Gi}\n")
    (tmp_path / "kubelet.yaml").write_text(KUBELET + text)
    key = f"kubeletConfig: {tmp_path / 'kubelet.yaml'}\n" if text else ""
    config = loaded(tmp_path, f"{key}{'kubeletConfigDir' if text else 'kubeletConfig'}: {directory}\n").config
    return compute_reserved_resources(machine(regular(8), gib), config)["memory"].value()


@pytest.mark.parametrize(
    ("text", "drop_ins", "expected"),
    [
        pytest.param("evictionHard: {nodefs.available: 5%}", [], 0, id="other thresholds replace the defaults"),
        pytest.param(
            "evictionHard: {nodefs.available: 5%}\nmergeDefaultEvictionSettings: true",
            [],
            100 << 20,
            id="or are merged",
        ),
        pytest.param(
            "evictionHard: {memory.available: 1Gi}\nmergeDefaultEvictionSettings: true",
            [],
            GIB,
            id="never over a value",
        ),
        pytest.param("evictionHard: {memory.available: 7%}", [], 1202590848, id="a percentage to the byte"),
        pytest.param("cpuManagerPolicy: none", [], 100 << 20, id="no thresholds are the defaults"),
        pytest.param(
            "systemReserved: {cpu: 500m}",
            ["systemReserved: {memory: 1Gi}\nevictionHard: {nodefs.available: 5%}"],
            GIB + (100 << 20),
            id="a drop-in lies over the defaults key by key",
        ),
        pytest.param(
            "evictionHard: {memory.available: 1Gi}",
            ["evictionHard: {memory.available: 2Gi}", "evictionHard: {memory.available: null}"],
            0,
            id="later names win, null removes, directories are searched",
        ),
        pytest.param("", ["evictionHard: {nodefs.available: 5%}"], 0, id="a kubelet without a file has no defaults"),
    ],
)
def test_reserved_memory_from_kubelet_config_matches_the_kubelet_calculation(
    tmp_path: Path, text: str, drop_ins: list[str], expected: int
) -> None:
    assert kubelet_memory(tmp_path, text, *drop_ins) == expected


def test_kubelet_drop_in_value_records_its_source_file_and_line(tmp_path: Path) -> None:
    (tmp_path / "10.conf").write_text(KUBELET + "cpuManagerPolicy: static\n")
    found = loaded(tmp_path, f"kubeletConfig: {tmp_path}\n")
    assert (found.config.cpuManagerPolicy, found.find_key_origin("cpuManagerPolicy")) == (
        "static",
        f"{tmp_path / '10.conf'}:3",
    )


def test_empty_kubelet_config_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "kubelet.yaml").write_text("# nothing\n")
    with pytest.raises(ConfigError, match=r"kubelet\.yaml: file is empty"):
        loaded(tmp_path, f"kubeletConfig: {tmp_path / 'kubelet.yaml'}\n")


def test_empty_files_and_ignored_keys_cause_warnings(tmp_path: Path) -> None:
    kubelet = tmp_path / "kubelet.yaml"
    kubelet.write_text(KUBELET + "cpuManagerPolcy: static\nmaxPods: 10\n")
    found = loaded(tmp_path, "", x=f"kubeletConfig: {kubelet}\n")
    assert f"{tmp_path / 'config.yaml'}: file is empty" in found.warnings[0]
    assert found.warnings[-1] == f"{kubelet}:3: cpuManagerPolcy has no effect, did you mean cpuManagerPolicy?"
    with pytest.raises(ConfigError, match="this is a kubelet config") as refused:
        loaded(tmp_path, KUBELET)
    assert "kubeletConfig: " in refused.value.hint


def test_dotted_key_gets_a_hint_about_nesting(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="unknown key") as refused:
        loaded(tmp_path, "http.port: 9300\n")
    assert refused.value.hint == "use nested YAML keys: write `http:`, then `port:` indented on the next line"


def test_file_with_too_many_values_is_rejected(tmp_path: Path) -> None:
    (path := tmp_path / "config.yaml").write_text(f"a: [{'1,' * MAX_VALUES}]")
    with pytest.raises(ConfigError, match=r"config\.yaml:1: .* more than 10000 values"):
        read_yaml(path)


@pytest.mark.parametrize(
    ("template", "wrong", "right"),
    [
        ("enforcement: {%s}", "nri: true", "nri: {}"),
        ("enforcement: {%s}", "nri: {enabled: true}", "nri: {}"),
        ("enforcement: {%s}", "nri: false", "nri: null"),
        ("sources: {%s}", "apiserver: {enabled: true}", "apiserver: {}"),
        ("%s", "queues: true", "queues: {enabled: true}"),
        ("reservedSystemCPUs: %s", "[0, 16]", '"0,16"'),
        ("reservedSystemCPUs: %s", '"[0, 16]"', '"0,16"'),
        ("reservedSystemCPUs: %s", "0 1 16 17", '"0,1,16,17"'),
        ("reservedSystemCPUs: %s", "0-1; 16-17", '"0-1,16-17"'),
    ],
)
def test_error_shows_a_spelling_that_is_valid(tmp_path, template, wrong, right):
    path = tmp_path / "config.yaml"
    path.write_text(template % wrong)
    with pytest.raises(ConfigError) as raised:
        load(path)
    assert right in str(raised.value)
    assert "did you mean" not in raised.value.hint
    path.write_text(template % right)
    load(path)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("cpuManagerPolicy:\n", "1: cpuManagerPolicy: the value is missing; expected a string"),
        ("cpuManagerPolicy: null\n", "1: cpuManagerPolicy: the value is missing; expected a string"),
        ("node:\n  maxPods:\n", "2: node.maxPods: the value is missing; expected an integer"),
        ("podResources:\n  qps:\n", "2: podResources.qps: the value is missing; expected a number"),
        ("featureGates:\n  AllAlpha:\n", "2: featureGates.AllAlpha: the value is missing; expected true or false"),
        ("kubeReserved:\n  cpu:\n", "2: kubeReserved.cpu: the value is missing; expected a string"),
        ("reservedMemory:\n", "1: reservedMemory: the value is missing; expected a list"),
        ("reservedMemory:\n  -\n", "2: reservedMemory.0: the value is missing; expected a mapping (KEY: VALUE)"),
        ("node:\n  # name: a\n", "1: node: the value is missing; expected a mapping (KEY: VALUE)"),
        (
            "enforcement:\n  podQuota:\n",
            "2: enforcement.podQuota: the value is missing; should be 'kubelet' or 'strict'",
        ),
        ("zork:\n", "1: zork: unknown key"),
    ],
)
def test_key_without_a_value_is_reported_as_such(tmp_path: Path, text: str, said: str) -> None:
    with pytest.raises(ConfigError) as refused:
        loaded(tmp_path, text)
    assert str(refused.value).endswith(f".yaml:{said}")


@pytest.mark.parametrize("text", ["", "node: {}\npodResources: {}\nenforcement: {}\n"])
@pytest.mark.parametrize(
    ("flag", "key"),
    [
        ("nosuch.key=1", "nosuch"),
        ("node.nosuch.key=1", "node.nosuch"),
        ("node.maxPods.key=1", "node.maxPods"),
        ("reservedMemory.0.numaNode=1", "reservedMemory"),
        ("podResources.clients.a.group=wheel", "podResources.clients.a.socket"),
        ("enforcement.eviction.afterSeconds=5", "enforcement.eviction"),
    ],
)
def test_error_in_a_section_that_a_flag_creates_names_the_flag(tmp_path: Path, text: str, flag: str, key: str) -> None:
    with pytest.raises(ConfigError) as refused:
        loaded(tmp_path, text, flag)
    assert str(refused.value).startswith(f"flag: {key}: ")


@pytest.mark.parametrize(
    ("drop_in", "said"),
    [
        ("nosuch:\n  key: 1\n", "a.yaml:1: nosuch: "),
        ("nosuch.key: 1\n", "a.yaml:1: nosuch.key: "),
        ("node:\n  nosuch:\n    key: 1\n", "a.yaml:2: node.nosuch: "),
        ("podResources:\n  clients:\n    a: {group: wheel}\n", "a.yaml:3: podResources.clients.a.socket: "),
    ],
)
def test_error_in_a_drop_in_names_the_drop_in(tmp_path: Path, drop_in: str, said: str) -> None:
    with pytest.raises(ConfigError) as refused:
        loaded(tmp_path, "node: {}\npodResources: {}\n", "node.maxPods=7", a=drop_in, b="node: {root: /}\n")
    assert said in str(refused.value)


def test_flag_is_the_origin_of_the_map_that_it_creates_but_not_of_other_keys(tmp_path: Path) -> None:
    found = loaded(tmp_path, "", "cpuManagerPolicyOptions.nosuch=true", "state.directory=/s")
    assert found.find_key_origin("state.kubeletFiles") == "default"
    error = found.locate(ConfigError("unsupported").for_keys("cpuManagerPolicyOptions"))
    assert str(error) == "flag: cpuManagerPolicyOptions: unsupported"

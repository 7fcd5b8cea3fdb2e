"""`pinfold checkpoint`: show, verify, import, export, repair, from the command line."""

import json
import shutil
from contextlib import nullcontext
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest

from pinfold.checkpoints.formats.kubelet.allocated_pods import PodAllocation, write_allocated_pods
from pinfold.checkpoints.formats.kubelet.cpu_manager import CPUVersion, write_cpu_checkpoint
from pinfold.checkpoints.formats.state import decode, encode
from pinfold.checkpoints.store import StateStore
from pinfold.commands.cli import main
from pinfold.config.load import load
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import CPUState, FirstGrant, State
from tests.harness.device_node import ALL, GPU
from tests.harness.files import copy_fixture, fail_rename
from tests.harness.pods import guaranteed
from tests.harness.shared import SHARED
from tests.harness.states import small_state
from tests.isolation.scripted_host import ScriptedHost, goal
from tests.podresources.kubelets import Kubelet, serving
from tests.tools.migration.rolled_back import CASES
from tests.topology.sysfs.sysfs_machines import FIXTURES

CHECKPOINTS = Path(__file__).parents[3] / "checkpoints"
MACHINE = FIXTURES / "two-socket-smt"  # 32 CPUs
SETTINGS = ("--sysroot", str(MACHINE), "--set", "cpuManagerPolicy=static", "--set", "reservedSystemCPUs=0")


def run(capsys: pytest.CaptureFixture[str], *args: str | Path) -> tuple[int, str, str]:
    """Run `pinfold checkpoint ARGS`, and return its exit status, standard output and standard error."""
    with pytest.raises(SystemExit) as exit_info:
        main(["checkpoint", *map(str, args)])
    output = capsys.readouterr()
    assert isinstance(exit_info.value.code, int)
    return exit_info.value.code, output.out, output.err


def test_verify_prints_one_line_per_file_and_sets_exit_status(capsys: pytest.CaptureFixture[str]) -> None:
    good = CHECKPOINTS / "cpu_manager" / "v4" / "cpu_manager_state"
    assert run(capsys, "verify", good) == (0, f"{good}: valid (cpu v4)\n", "")
    status, out, _ = run(capsys, "verify", good, good.with_name("cpu_manager_state.damaged"))
    assert status == 1
    assert "damaged (cpu v4): dataChecksum" in out


def test_verify_command_supports_json_output(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, _ = run(capsys, "verify", "-o", "json", *CHECKPOINTS.glob("*/*/*_state"))
    assert status == 0
    assert {each["verdict"] for each in json.loads(out)["files"]} == {"valid"}


@pytest.mark.parametrize("path", sorted(CHECKPOINTS.glob("*/*/*_state")), ids=lambda path: "-".join(path.parts[-3:-1]))
def test_show_command_prints_every_checkpoint_type(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status, out, _ = run(capsys, "show", path)
    assert status == 0
    assert len(out.splitlines()) > 3
    status, out, _ = run(capsys, "show", "-o", "json", path)
    shown = json.loads(out)[0]
    beside = path.with_name("state.json")
    if beside.exists():
        assert shown["state"] == json.loads(beside.read_text())
    assert set(shown) == {"file", "manager", "version", "verdict", "why", "note", "state"}


def test_show_prints_only_the_verdict_for_a_damaged_file(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, _ = run(capsys, "show", CHECKPOINTS / "memory_manager" / "v1" / "memory_manager_state.damaged")
    assert status == 1
    assert out.count("\n") == 1


def test_checkpoint_type_is_detected_from_content_when_file_name_is_unknown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for number, path in enumerate(sorted(CHECKPOINTS.glob("*/*/*_state"))):
        shutil.copy(path, tmp_path / f"file-{number}")
    status, out, _ = run(capsys, "verify", *sorted(tmp_path.iterdir()))
    assert (status, out.count(": valid (")) == (0, len(list(tmp_path.iterdir())))


def test_empty_directory_and_missing_file_are_input_errors(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status, _, err = run(capsys, "verify", tmp_path)
    assert status == 2
    assert "no state files found" in err
    assert run(capsys, "show", tmp_path / "absent")[0] == 2


def write_state_file(directory: Path, state: State) -> None:
    directory.mkdir(exist_ok=True)
    (directory / "pinfold_state").write_bytes(encode(state))


def kubelet_directory(folder: Path) -> Path:
    folder.mkdir()
    file = '{"policyName":"static","defaultCpuSet":"0,3-31","entries":{"uid-a":{"app":"1-2"}}}'
    (folder / "cpu_manager_state").write_text(file)
    return folder


def test_import_writes_state_only_with_apply_flag(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    kubelet, target = kubelet_directory(tmp_path / "kubelet"), tmp_path / "state"
    common = ("import", kubelet, *SETTINGS, "--set", f"state.directory={target}")
    status, _, err = run(capsys, *common)
    assert status == 2
    assert "has no checksum" in err
    status, out, _ = run(capsys, *common, "--accept-unverified")
    assert (status, target.exists()) == (0, False)
    assert "pod uid uid-a has no record" in out
    pods = tmp_path / "pods.json"
    pods.write_text(
        json.dumps(
            {"items": [{"metadata": {"name": "web", "uid": "uid-a"}, "spec": {"containers": [{"name": "app"}]}}]}
        )
    )
    status, out, _ = run(capsys, *common, "--accept-unverified", "--pods", pods, "--apply")
    assert status == 0
    assert "1 pod identified by name" in out
    state = decode((target / "pinfold_state").read_bytes())
    assert str(state.grants.cpu.entries["uid-a"]["app"]) == "1-2"
    assert state.pods["uid-a"].pod.namespaced_name == "default/web"
    status, _, err = run(capsys, *common, "--accept-unverified", "--apply")
    assert status == 2
    assert "already contains CPU or memory allocations" in err


def test_import_identifies_a_static_pod_by_its_mirror_pod(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    kubelet, uid = kubelet_directory(tmp_path / "kubelet"), "0123456789abcdef0123456789abcdef"
    file = kubelet / "cpu_manager_state"
    file.write_bytes(file.read_bytes().replace(b"uid-a", uid.encode()))
    mirror = {
        "name": "web-Node",
        "uid": "11111111-2222-3333-4444-555555555555",
        "annotations": {"kubernetes.io/config.mirror": uid, "kubernetes.io/config.source": "file"},
    }
    pods = tmp_path / "pods.json"
    spec = {"nodeName": "Node", "containers": [{"name": "app"}]}
    pods.write_text(json.dumps({"items": [{"metadata": {**mirror, "name": "web-node"}, "spec": spec}]}))
    common = ("import", kubelet, *SETTINGS, "--accept-unverified", "--pods", pods, "--apply")
    for name, sources in (("web", ()), ("web-node", ("--set", "sources.kubelet={}"))):
        target = tmp_path / name
        assert run(capsys, *common, *sources, "--set", f"state.directory={target}")[0] == 0
        state = decode((target / "pinfold_state").read_bytes())
        assert {key: record.pod.name for key, record in state.pods.items()} == {uid: name}


def create_node_to_migrate(tmp_path: Path) -> tuple[str | Path, ...]:
    """Create a node whose kubelet has allocated CPUs 1-2, and a pinfold configuration without policies.

    Return the command-line options that select them.
    """
    root = tmp_path / "node"
    copy_fixture(MACHINE, root)
    kubelet = root / "var/lib/kubelet"
    kubelet.mkdir(parents=True)
    state = CPUState(CPUSet.parse("0,3-31"), {"uid-a": {"app": CPUSet.parse("1-2")}})
    (kubelet / "cpu_manager_state").write_bytes(write_cpu_checkpoint("static", state, CPUVersion.V2))
    (kubelet / "config.yaml").write_text(
        "kind: KubeletConfiguration\ncpuManagerPolicy: static\ncpuManagerPolicyOptions: {full-pcpus-only: 'true'}\n"
        "reservedSystemCPUs: 0,16\n"
    )
    paths = {"node": {"root": str(root)}, "state": {"directory": str(tmp_path / "state")}}
    own = {"control": {"socket": str(tmp_path / "control.sock")}, "enforcement": {"backend": "none"}}
    config = tmp_path / "etc/config.yaml"
    config.parent.mkdir()
    config.write_text(json.dumps({**paths, **own}))
    return "--config", config


@pytest.mark.long(light=True)
def test_import_warns_about_conflicting_settings_and_a_missing_pod_source(tmp_path, capsys):
    plan = ("import", "--plan", *create_node_to_migrate(tmp_path), "--set")
    out = run(capsys, *plan, "reservedSystemCPUs=0")[1]
    assert "reservedSystemCPUs is 0, but the kubelet has 0,16" in out
    assert "no pod source is configured for this kubelet" in out
    assert "warning" not in run(capsys, *plan, "reservedSystemCPUs=16,0", "--set", "sources.pods={}")[1]


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("cpus", "ends"), [("1", True), ("1-8,17-24", True), ("1-7,17-23", False)])
def test_export_omits_full_pcpus_only_option_that_would_terminate_a_pod(tmp_path, capsys, cpus, ends):
    options, held = create_node_to_migrate(tmp_path), CPUSet.parse(cpus)
    file = write_cpu_checkpoint("static", CPUState(CPUSet.parse("0-31") - held, {"db": {"app": held}}), CPUVersion.V2)
    (tmp_path / "node/var/lib/kubelet/cpu_manager_state").write_bytes(file)
    run(capsys, "import", "--apply", *options)
    out = run(capsys, "export", "--kubelet-version", "1.36", "--apply", *options)[1]
    assert ("would terminate db" in out, "full-pcpus-only: 'true'" in out) == (ends, not ends)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(("numa", "policy"), [("0", "restricted"), ("-1", "restricted"), ("1", "best-effort")])
def test_export_plan_reads_the_kubelets_devices(tmp_path, capsys, numa, policy):
    options = (*create_node_to_migrate(tmp_path), "--set", "topologyManagerPolicy=restricted")
    run(capsys, "import", "--apply", *options)
    entry = {"PodUID": "uid-a", "ContainerName": "app", "ResourceName": GPU, "DeviceIDs": {numa: ["gpu-0"]}}
    devices = tmp_path / "node/var/lib/kubelet/device-plugins/kubelet_internal_checkpoint"
    devices.parent.mkdir()
    devices.write_text(json.dumps({"Data": {"PodDeviceEntries": [entry]}}))
    status, out, _ = run(capsys, "export", "--kubelet-version", "1.36", "--plan", *options)
    assert (status, f"  topologyManagerPolicy: {policy}\n" in out) == (0, True)


@pytest.mark.long(light=True)
def test_import_plan_names_the_flag_that_keeps_the_static_policy(tmp_path, capsys):
    options = create_node_to_migrate(tmp_path)
    assert "change it there" not in run(capsys, "import", "--plan", *options)[1]
    unit = tmp_path / "node/etc/systemd/system/kubelet.service"
    unit.parent.mkdir(parents=True, exist_ok=True)
    unit.write_text(
        "[Service]\nExecStart=/usr/bin/kubelet --config=/var/lib/kubelet/config.yaml --cpu-manager-policy=static\n"
    )
    out = run(capsys, "import", "--plan", *options)[1]
    assert "warning: cpuManagerPolicy is set by the kubelet's --cpu-manager-policy" in out


@pytest.mark.long(light=True)
def test_export_plan_reads_the_flags_of_a_kubelet_without_a_unit(tmp_path, capsys):
    options = create_node_to_migrate(tmp_path)
    run(capsys, "import", "--apply", *options)
    process = tmp_path / "node/proc/7"
    process.mkdir(parents=True)
    (process / "comm").write_text("kubelet\n")
    flags = "--cpu-manager-policy=none --kube-reserved-cgroup=/runtime --enforce-node-allocatable=pods,kube-reserved"
    (process / "cmdline").write_text("\0".join(["kubelet", *flags.split()]))
    out = run(capsys, "export", "--kubelet-version", "1.36", "--plan", *options)[1]
    assert "  kubeReservedCgroup: ''\n  enforceNodeAllocatable:\n  - pods\n" in out
    assert "kubeReservedCgroup is set by the kubelet's --kube-reserved-cgroup" in out
    assert "cpuManagerPolicy is set by the kubelet's --cpu-manager-policy" in out


@pytest.mark.long(light=True)
@pytest.mark.parametrize("mode", ["--plan", "--apply"])
def test_export_prints_json_for_a_kubelet_whose_config_is_json(tmp_path, capsys, mode):
    options = create_node_to_migrate(tmp_path)
    run(capsys, "import", "--apply", *options)
    (tmp_path / "node/var/lib/kubelet/config.json").write_text('{"kind": "KubeletConfiguration"}')
    unit = tmp_path / "node/etc/systemd/system/kubelet.service"
    unit.parent.mkdir(parents=True, exist_ok=True)
    unit.write_text("[Service]\nExecStart=/usr/bin/kubelet --config=/var/lib/kubelet/config.json\n")
    out = run(capsys, "export", "--kubelet-version", "1.37", mode, *options)[1]
    settings = json.loads(out.rpartition(":\n")[2])
    assert settings["cpuManagerPolicy"] == "static"
    assert settings["cpuManagerPolicyOptions"] == {"full-pcpus-only": "true"}


@pytest.mark.long(light=True)
def test_export_writes_nothing_if_no_setting_keeps_a_pod(tmp_path, capsys):
    options = create_node_to_migrate(tmp_path)
    run(capsys, "import", "--apply", *options)
    allocated = write_allocated_pods({"uid-a": PodAllocation({"app": guaranteed("32").resources})})
    (tmp_path / "node/var/lib/kubelet/allocated_pods_state").write_bytes(allocated)
    before = list_files(tmp_path)
    status, out, _ = run(capsys, "export", "--kubelet-version", "1.36", "--apply", *options)
    assert (status, "kubelet 1.36 would terminate uid-a" in out, list_files(tmp_path)) == (1, True, before)


@pytest.mark.parametrize(("version", "is_kept"), [("1.37", False), ("1.38", True)])
def test_conversion_keeps_pod_level_allocations_only_for_a_kubelet_that_restores_them(
    tmp_path, capsys, version, is_kept
):
    write_state_file(tmp_path / "state", CASES["pod-level allocations"].run().state)
    out = run(capsys, "export", "--kubelet-version", version, "--state", tmp_path / "state", "--to", tmp_path)[1]
    assert (b"podEntries" in (tmp_path / "cpu_manager_state").read_bytes()) == is_kept
    assert ("lost: pod-level allocation" not in out) == is_kept


@pytest.mark.long(light=True)
def test_export_undoes_host_isolation(tmp_path, capsys):
    options, host = create_node_to_migrate(tmp_path), ScriptedHost(tmp_path / "host")
    run(capsys, "import", "--apply", *options)
    for name in ("proc/irq", "proc/sys", "sys/devices/virtual", "run/pinfold"):
        (tmp_path / "node" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "node" / name).symlink_to(host.root / name)
    before, host.state = host.values(), tmp_path / "state"
    host.isolator().apply(goal("2", IsolationTarget.INTERRUPTS, IsolationTarget.WORKQUEUES))
    export = ("export", "--kubelet-version", "1.36", *options)
    assert "would restore: IRQ 25 (eth1): cpus 2" in run(capsys, *export, "--plan")[1]
    assert host.values() != before
    run(capsys, *export, "--apply")
    assert host.values() == before


@pytest.mark.long(light=True)
def test_second_import_updates_only_changed_settings(tmp_path, capsys):
    options = create_node_to_migrate(tmp_path)
    run(capsys, "import", "--apply", *options)
    run(capsys, "export", "--kubelet-version", "1.36", "--apply", *options)
    (tmp_path / "node/var/lib/kubelet/config.yaml").write_text(
        "cpuManagerPolicy: static\nreservedSystemCPUs: 0,8,16,24\ntopologyManagerPolicy: restricted\n"
    )
    assert run(capsys, "import", "--apply", *options)[0] == 0
    found = load(tmp_path / "etc/config.yaml").config
    assert (found.cpuManagerPolicy, found.cpuManagerPolicyOptions) == ("static", {"full-pcpus-only": "true"})
    assert (found.reservedSystemCPUs, found.topologyManagerPolicy) == ("0,8,16,24", "restricted")


@pytest.mark.long(light=True)
def test_import_and_export_migrate_a_node_in_both_directions(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options, kubelet = create_node_to_migrate(tmp_path), tmp_path / "node/var/lib/kubelet"
    before = {path: path.read_bytes() for path in kubelet.iterdir()}
    status, plan, _ = run(capsys, "import", "--plan", *options)
    assert status == 0
    assert f"would replace: {kubelet / 'cpu_manager_state'}" in plan
    assert {path: path.read_bytes() for path in kubelet.iterdir()} == before
    assert not (tmp_path / "state").exists()

    status, done, _ = run(capsys, "import", "--apply", *options)
    assert status == 0
    assert "cpuManagerPolicy: none" in done
    off = b'{"policyName":"none","defaultCpuSet":"","checksum":1353318690}'  # as a kubelet 1.34 writes it
    assert (kubelet / "cpu_manager_state").read_bytes() == off
    (kubelet / "config.yaml").write_text("kind: KubeletConfiguration\ncpuManagerPolicy: none\n")
    found = load(tmp_path / "etc/config.yaml").config
    assert (found.cpuManagerPolicy, found.reservedSystemCPUs) == ("static", "0,16")
    assert found.cpuManagerPolicyOptions == {"full-pcpus-only": "true"}
    assert run(capsys, "import", "--apply", *options)[:2] == (
        0,
        f"nothing to import: the kubelet has no allocations in {kubelet}, and {tmp_path / 'state'} has 1 pod\n",
    )

    for word in ("written", "unchanged"):  # the second time changes nothing
        status, out, _ = run(capsys, "export", "--kubelet-version", "1.34", "--apply", *options)
        assert status == 0
        assert f"{word}: {kubelet / 'cpu_manager_state'}" in out
        assert "  reservedSystemCPUs: 0,16\n" in out
        assert (kubelet / "cpu_manager_state").read_bytes() == before[kubelet / "cpu_manager_state"]
    (kubelet / "cpu_manager_state").write_bytes(
        write_cpu_checkpoint("static", CPUState(CPUSet.parse("0-31")), CPUVersion.V2)
    )
    status, _, err = run(capsys, "export", "--kubelet-version", "1.34", "--apply", *options)
    assert status == 2
    assert "the rollback is complete" in err

    (tmp_path / "state/mode").write_text("released\n")
    # after a hand-back, the kubelet's checkpoints are authoritative
    status, _, err = run(capsys, "import", "--apply", *options)
    assert (status, err) == (0, "")
    assert decode((tmp_path / "state/pinfold_state").read_bytes()).grants.cpu.default == CPUSet.parse("0-31")
    assert not (tmp_path / "state/mode").exists()


@pytest.mark.long(light=True)
def test_interrupted_import_resumes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options, kubelet = create_node_to_migrate(tmp_path), tmp_path / "node/var/lib/kubelet"
    memory = kubelet / "memory_manager_state"
    memory.write_bytes((CHECKPOINTS / "memory_manager/v1/memory_manager_state").read_bytes())
    settings = ("--set", "memoryManagerPolicy=None")
    before = {path.name: path.read_bytes() for path in kubelet.iterdir()}
    run(capsys, "import", "--apply", *options, *settings)
    after = {path.name: path.read_bytes() for path in kubelet.iterdir()}
    assert b'"None"' in after[memory.name]
    # simulate an import that was killed before it replaced these files
    for names in ([memory.name], ["cpu_manager_state", memory.name]):
        for name in names:
            (kubelet / name).write_bytes(before[name])
        (tmp_path / "etc/config.d/kubelet.yaml").unlink()
        out = run(capsys, "import", "--apply", *options, *settings)[1]
        assert f"unchanged: {tmp_path / 'state'}" in out
        assert {path.name: path.read_bytes() for path in kubelet.iterdir()} == after
        assert load(tmp_path / "etc/config.yaml").config.cpuManagerPolicy == "static"


def test_import_requires_a_stopped_kubelet(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = create_node_to_migrate(tmp_path)
    (tmp_path / "node/proc/7").mkdir(parents=True)
    (tmp_path / "node/proc/7/comm").write_text("kubelet\n")
    assert run(capsys, "import", "--plan", *options)[0] == 0
    status, _, err = run(capsys, "import", "--apply", *options)
    assert status == 2
    assert "the kubelet is running" in err
    assert not (tmp_path / "state").exists()


@pytest.mark.parametrize("text", [None, '{"policyName":"none","defaultCpuSet":"","checksum":1353318690}'])
def test_nothing_is_imported_from_a_kubelet_without_allocations(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str | None
) -> None:
    options, state = create_node_to_migrate(tmp_path), tmp_path / "node/var/lib/kubelet/cpu_manager_state"
    if text is None:
        state.unlink()
    else:
        state.write_text(text)
    status, _, err = run(capsys, "import", "--apply", *options)
    assert status == 2
    assert "has no CPU or memory allocations" in err


def test_export_reproduces_the_imported_checkpoints(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    kubelet, target, back = kubelet_directory(tmp_path / "kubelet"), tmp_path / "state", tmp_path / "back"
    back.mkdir()
    run(capsys, "import", kubelet, *SETTINGS, "--set", f"state.directory={target}", "--accept-unverified", "--apply")
    status, out, _ = run(capsys, "export", "--kubelet-version", "1.37", "--state", target)
    assert (status, list(back.iterdir())) == (0, [])
    assert "not written: cpu_manager_state" in out
    status, out, _ = run(capsys, "export", "--kubelet-version", "1.37", "--state", target, "--to", back)
    assert status == 0
    assert run(capsys, "verify", back)[0] == 0
    status, out, _ = run(capsys, "show", "-o", "json", back / "cpu_manager_state")
    assert json.loads(out)[0]["state"]["entries"] == {"uid-a": {"app": "1-2"}}
    status, _, err = run(capsys, "export", "--kubelet-version", "1.37", "--state", target, "--to", back)
    assert status == 2
    assert "already exists" in err
    assert run(capsys, "export", "--kubelet-version", "1.37", "--state", target, "--to", back, "--force")[0] == 0


def test_export_does_not_overwrite_the_kubelets_allocated_pods_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    state, kubelet = small_state(), tmp_path / "kubelet"
    write_state_file(
        tmp_path / "state", replace(state, pods={u: replace(r, source="kubelet") for u, r in state.pods.items()})
    )
    kubelet.mkdir()
    (kubelet / "cpu_manager_state").write_text('{"policyName":"none","defaultCpuSet":"","checksum":0}')
    (kubelet / "allocated_pods_state").write_text("the kubelet's own")
    values = {
        "state.directory": tmp_path / "state",
        "control.socket": tmp_path / "none.sock",
        "node.root": MACHINE,
        "enforcement.backend": "none",
    }
    settings = [text for key, value in values.items() for text in ("--set", f"{key}={value}")]
    common: list[str | Path] = ["export", "--kubelet-version", "1.36", "--force", "--to", kubelet, *settings]
    out = run(capsys, *common, "--plan")[1]
    assert "skipped: allocated_pods_state" in out
    assert f"would write: {tmp_path}/kubelet/cpu_manager_state" in out
    out = run(capsys, *common, "--apply")[1]
    assert f"written: {kubelet / 'cpu_manager_state'}" in out
    assert "next: set the kubelet's cpuManagerPolicy" in out
    assert (kubelet / "allocated_pods_state").read_text() == "the kubelet's own"
    assert b"static" in (kubelet / "cpu_manager_state").read_bytes()
    run(capsys, *common[:3], "--to", kubelet, "--force", "--state", tmp_path / "state")
    assert (kubelet / "allocated_pods_state").read_text() == "the kubelet's own"


def test_export_may_overwrite_a_checkpoint_whose_policy_is_none(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    kubelet, target, back = kubelet_directory(tmp_path / "kubelet"), tmp_path / "state", tmp_path / "back"
    back.mkdir()
    run(capsys, "import", kubelet, *SETTINGS, "--set", f"state.directory={target}", "--accept-unverified", "--apply")
    (back / "cpu_manager_state").write_text('{"policyName":"none","defaultCpuSet":"","checksum":0}')
    (back / "memory_manager_state").write_text('{"policyName":"None","machineState":{},"checksum":0}')
    assert run(capsys, "export", "--kubelet-version", "1.37", "--state", target, "--to", back)[0] == 0


def test_export_rejects_a_damaged_state(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "pinfold_state").write_bytes(encode(small_state())[:-5])
    status, _, err = run(capsys, "export", "--kubelet-version", "1.37", "--state", tmp_path)
    assert status == 2
    assert "truncated" in err


def test_repair_changes_state_only_with_apply_flag(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    state = small_state(pods=3)  # a state for 16 CPUs, in which pod uid-2 is allocated CPU 3
    pods = {}
    for uid, record in state.pods.items():
        one_cpu = replace(record.pod, containers=(guaranteed("1", name="main"),))
        pods[uid] = replace(record, pod=one_cpu, first=FirstGrant.of(state.grants, uid))
    write_state_file(tmp_path, replace(state, pods=pods))
    common = ("repair", *SETTINGS, "--set", f"state.directory={tmp_path}")
    status, out, _ = run(capsys, *common, "--plan")
    assert status == 0
    assert "safe  cpus-added: CPUs 16-31 are new" in out
    status, out, _ = run(capsys, *common, "--set", "reservedSystemCPUs=0,3", "-o", "json")
    assert status == 1
    waiting = [step for step in json.loads(out)["steps"] if not step["safe"]]
    assert [(step["rule"], step["pods"], step["cpus"]) for step in waiting] == [("reserved-held", ["uid-2"], "3")]
    status, out, _ = run(capsys, *common, "--set", "reservedSystemCPUs=0,3", "--apply")
    assert status == 0
    after = decode((tmp_path / "pinfold_state").read_bytes())
    assert "3" not in str(after.grants.cpu.entries["uid-2"]["main"]).split(",")
    assert after.pods["uid-2"].first.cpus == after.grants.cpu.entries["uid-2"]
    assert run(capsys, *common, "--set", "reservedSystemCPUs=0,3")[1] == "nothing to repair\n"


def test_repair_rejects_a_state_that_is_locked_by_an_agent(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_state_file(tmp_path, small_state())
    with StateStore(tmp_path):
        status, _, err = run(capsys, "repair", "--apply", *SETTINGS, "--set", f"state.directory={tmp_path}")
    assert status == 3
    assert "locked by another pinfold" in err


@pytest.mark.shared
def test_checkpoints_of_a_real_kubelet_are_verified_and_imported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    kubelet = SHARED / "samples" / "kubelet" / "vm-v2-2numa-smt"
    assert run(capsys, "verify", kubelet)[0] == 0
    pods = ("--pods", kubelet / "pods.json")
    run(capsys, "import", kubelet, *pods, *SETTINGS, "--set", f"state.directory={tmp_path}", "--apply")
    state = decode((tmp_path / "pinfold_state").read_bytes())
    names = {uid: record.pod.name for uid, record in state.pods.items()}
    assert names == {"3a2bd2c8cc066a29b4c7de8c9e49b6e4": "gu-2cpu", "a390ef1528a2bb5b5f896984f7583aa6": "gu-two"}
    assert state.manifest_uids["default/gu-two"] == "a390ef1528a2bb5b5f896984f7583aa6"


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("flags", "devices", "warning"),
    [
        pytest.param([], ALL, f"the kubelet chooses {GPU} without knowing where CPUs are free", id="defaults"),
        pytest.param([], None, "keep topologyManagerPolicy: restricted and", id="the kubelet is stopped"),
        pytest.param(["topologyManagerPolicy=none"], ALL, f"CPUs are not aligned with {GPU}", id="no topology policy"),
        pytest.param(["podResources.upstream=null"], ALL, "podResources.upstream is null", id="devices are not read"),
        pytest.param(["devicePlugin={}"], ALL, "", id="the plugin is enabled"),
        pytest.param([], [], "", id="no devices"),
    ],
)
def test_plan_says_what_pods_with_devices_would_lose(tmp_path, capsys, flags, devices, warning):
    options, kubelet = create_node_to_migrate(tmp_path), tmp_path / "node/var/lib/kubelet"
    with (kubelet / "config.yaml").open("a") as file:
        file.write("topologyManagerPolicy: restricted\n")
    (kubelet / "pod-resources").mkdir(parents=True)
    settings = (word for each in ("sources.pods={}", *flags) for word in ("--set", each))
    with (
        nullcontext() if devices is None else serving(Kubelet(devices=devices), kubelet / "pod-resources/kubelet.sock")
    ):
        code, out, _ = run(capsys, "import", "--plan", *options, *settings)
    assert (code, "pinfold docs device-plugin" in out or "remove that key" in out) == (0, bool(warning))
    assert warning in out


@pytest.mark.parametrize(
    ("command", "remedy"),
    [("/usr/bin/scylla-operator node-setup-daemon", "disableOptimizations: true"), ("virt-handler", "kubevirt.yaml")],
)
def test_plan_names_a_program_that_depends_on_the_static_kubelet(tmp_path, capsys, command, remedy):
    options, process = create_node_to_migrate(tmp_path), tmp_path / "node/proc/40"
    process.mkdir(parents=True)
    (process / "cmdline").write_text(command.replace(" ", "\0") + "\0")
    code, out, _ = run(capsys, "import", "--plan", *options)
    assert code == 0
    assert "is running (process 40)" in out
    assert remedy in out


def list_files(directory):
    paths = (path for name in ("etc", "state", "node/var") for path in (directory / name).rglob("*"))
    return {path: path.read_bytes() for path in paths if path.is_file() and path.suffix != ".pid"}


@pytest.mark.long(light=True)
@pytest.mark.parametrize("command", ["import", "export"])
def test_migration_whose_write_fails_changes_no_file(tmp_path, capsys, monkeypatch, command):
    options = create_node_to_migrate(tmp_path)
    if command == "export":
        assert run(capsys, "import", "--apply", *options)[0] == 0
        options = (*options, "--kubelet-version=1.36", "--to", tmp_path / "etc")
    else:
        options = (*options, "--apply")
    before = list_files(tmp_path)
    for failing in count():
        with monkeypatch.context() as patch:
            fail_rename(patch, failing)
            status, out, err = run(capsys, command, *options)
        if status == 0:
            break
        assert (list_files(tmp_path), "written" in out, "nothing was changed" in err) == (before, False, True)
    assert failing >= 2


def test_repair_of_a_damaged_state_leaves_it_in_place(tmp_path, capsys):
    (tmp_path / "pinfold_state").write_text("damaged")
    status, _, err = run(capsys, "repair", "--apply", *SETTINGS, "--set", f"state.directory={tmp_path}")
    assert (status, f"{tmp_path}/pinfold_state: " in err) == (2, True)
    assert (tmp_path / "pinfold_state").read_text() == "damaged"


@pytest.mark.parametrize("option", ["--config", "--set"])
def test_export_to_a_directory_reads_the_configured_state(tmp_path, capsys, monkeypatch, option):
    for module in (
        "commands.common.agent_discovery",
        "config.load",
    ):  # the lazy import first, or it would keep the patch
        monkeypatch.setattr(f"pinfold.{module}.DEFAULT_PATH", tmp_path / "missing.yaml")
    (tmp_path / "config.yaml").write_text(f"state: {{directory: {tmp_path}/state}}")
    (tmp_path / "state").mkdir()
    (tmp_path / "state/pinfold_state").write_text("damaged")
    value = tmp_path / "config.yaml" if option == "--config" else f"state.directory={tmp_path}/state"
    status, _, err = run(capsys, "export", "--kubelet-version=1.36", "--to", tmp_path, option, value)
    assert (status, f"{tmp_path}/state/pinfold_state: " in err) == (2, True)

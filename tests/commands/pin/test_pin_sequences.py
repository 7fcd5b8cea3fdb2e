"""Random sequences of `pinfold pin` with all of its options, beside a simulated systemd, cgroup tree and queues."""

import random
from collections import Counter
from contextlib import suppress

import pytest

from pinfold.commands.pin.command import pin
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.quantity import Quantity
from pinfold.model.state import ResizeState
from tests.commands.pinned_host import CPU_LIMITS, NAMES, TOPOLOGY, VALUES, Host
from tests.parts.teams.queued_host import LABEL, PREEMPTIBILITY, queue

MIB = 1 << 20
NUMA_CPUS = {"numa-node=0": CPUSet.parse("0-1,4-5"), "numa-node=1": CPUSet.parse("2-3,6-7")}
WAITING_POD = """\
{apiVersion: v1, kind: Pod, metadata: {name: batch, uid: batch},
 spec: {containers: [{name: main, image: none, resources: {limits: {cpu: "%d", memory: 64Mi}}}]}}
"""


@pytest.fixture
def host(tmp_path):
    made = Host(tmp_path)
    with made.manager.listening():
        yield made


def check_pin(host, name, wanted):
    """Check that a workload has what the accepted commands have requested."""
    state, uid = host.state_manager.state, f"pin.{name}"
    record, cpus = state.pods[uid], state.grants.cpu.held_by(uid)
    in_kernel = CPUSet.parse((host.group(name) / "cpuset.cpus").read_text())
    prefer = wanted.get("prefer", "")
    assert record.resize.state is ResizeState.NONE
    assert len(cpus) == (0 if wanted["cpu"] == "500m" else int(wanted["cpu"]))
    assert not cpus or host.pods()[name]["isolation"] != "host"
    assert host.read_limit(name) == (Quantity.parse(wanted["memory"]).value() if "memory" in wanted else None)
    assert record.pod.labels.get(LABEL, "") == wanted.get("queue", "")
    assert (record.pod.labels.get(PREEMPTIBILITY) == "preemptible") == wanted.get("preemptible", False)
    assert record.pod.facts.granted_preferences == prefer
    assert cpus <= NUMA_CPUS.get(prefer, TOPOLOGY.all)
    if prefer in ("whole-cores", "one-thread-per-core"):
        assert TOPOLOGY.whole_cores_of(cpus) == cpus
    if cpus:
        assert in_kernel == (cpus & CPUSet.parse("0-3") if prefer == "one-thread-per-core" else cpus)


def check_queues(pins):
    for name, limit in CPU_LIMITS.items():
        members = [wanted for wanted in pins.values() if wanted.get("queue") == name]
        assert sum(Quantity.parse(wanted["cpu"]).number for wanted in members) <= limit


def change_the_surroundings(host, draw, pins):
    """Let the workloads use memory, and let a pod wait for any CPU that becomes free."""
    for name in pins:
        usage = min(draw.choice((0, 100, 700)) * MIB, host.read_limit(name) or 1 << 40)
        host.set_usage(host.group(name), usage, draw.choice((0, usage)))
    host.is_cache_stuck = draw.random() < 0.3
    (host.manifests / "batch.yaml").unlink(missing_ok=True)
    host.look()
    if draw.random() < 0.4:
        (host.manifests / "batch.yaml").write_text(WAITING_POD % len(host.state_manager.state.grants.cpu.default))
        host.look()


def run_sequence(host, seed, length):
    draw, pins, outcomes = random.Random(seed), {}, Counter()
    unpinned = set()
    for _ in range(length):
        change_the_surroundings(host, draw, pins)
        name = draw.choice(NAMES)
        if name in pins and name not in unpinned and draw.random() < 0.1:
            host.unpin(name, container=name != "db")  # it keeps running, and its next pin starts without options
            unpinned.add(name)
        is_first = name not in pins or name in unpinned
        options = {option: draw.choice(values) for option, values in VALUES.items() if draw.random() < 0.45}
        if is_first:
            options.setdefault("cpu", "2")
        before = host.observe()
        print(name, options)
        try:
            host.pin(name, **options)
        except AgentError as error:
            print("  rejected:", error)
            outcomes["rejected"] += 1
            assert host.observe() == before
        else:
            outcomes["accepted"] += 1
            if name not in pins:
                host.start(name)
            pins[name] = options if is_first else pins[name] | options
            unpinned.discard(name)
        for each, wanted in pins.items():
            check_pin(host, each, wanted)
            assert host.read_usage(host.group(each)) <= (host.read_limit(each) or 1 << 40)
        check_queues(pins)
        assert host.kills == []
    return outcomes


def test_every_option_of_the_command_is_drawn():
    options = {option.opts[0].removeprefix("--") for option in pin.params}
    assert options == {*VALUES, "name", "container", "socket"}


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("seed", "length"), [(0, 12), (1, 30), (2, 30)])
def test_a_command_does_what_it_says_or_changes_nothing(host, seed, length):
    with host.running("Static" if seed % 2 else "None"):
        assert run_sequence(host, seed, length).keys() == {"accepted", "rejected"}


@pytest.mark.parametrize(("name", "cache"), [("db", 0), pytest.param("shop", 690 * MIB, marks=pytest.mark.long)])
def test_a_limit_below_the_usage_is_rejected_before_other_options_take_effect(host, name, cache):
    host.is_cache_stuck = True
    with host.running():
        host.pin(name, cpu="2", memory="1Gi")
        host.start(name)
        host.set_usage(host.group(name), 700 * MIB, cache)
        (host.manifests / "batch.yaml").write_text(WAITING_POD % 6)  # it would take a CPU that the pin gives up
        host.look()
        before = host.observe()
        for options in ({"prefer": "numa-node=1"}, {"queue": "large"}, {"cpu": "1"}):
            with pytest.raises(AgentError, match=f"pod default/{name} cannot be resized: .* below current usage"):
                host.pin(name, memory="64Mi", **options)
            assert host.observe() == before


@pytest.mark.long(light=True)
def test_an_edited_manifest_moves_the_pin_but_its_limit_waits_for_the_usage(host):
    with host.running():
        host.pin("db", cpu="2", memory="1Gi", prefer="numa-node=0")
        host.start("db")
        host.set_usage(host.group("db"), 700 * MIB)
        path = host.manifests / "pin-db.yaml"
        path.write_text(path.read_text().replace("1Gi", "64Mi").replace("numa-node=0", "numa-node=1"))
        host.look()
        host.look()
        assert "below current usage" in host.state_manager.state.pods["pin.db"].resize.error
        assert (host.cpus(), host.read_limit("db")) == ("2,6", 1024 * MIB)
        host.set_usage(host.group("db"), 700 * MIB, cache=690 * MIB)
        host.look()
        assert (host.read_limit("db"), host.kills) == (64 * MIB, [])


@pytest.mark.long(light=True)
def test_a_pin_stays_in_its_queue_if_its_new_size_does_not_fit(host):
    with host.running():
        host.pin("db", cpu="2", queue="small", preemptible=True)
        host.pin("shop", cpu="4")
        host.set_queues(queue("small", 1, 1), queue("large"))  # it would not take the pin back
        before = host.observe()
        with pytest.raises(AgentError):
            host.pin("db", cpu="5", queue="large")
        assert host.observe() == before
        host.pin("db", prefer="whole-cores")  # like any resize that requests no more, this needs no room in the queue


@pytest.mark.long(light=True)
def test_new_preferences_do_not_move_a_pin_between_shared_and_exclusive_cpus(host):
    with host.running():
        host.pin("db", cpu="2", prefer="whole-cores")
        with pytest.raises(AgentError, match="not a whole number of CPUs"):
            host.pin("db", cpu="500m", prefer="")


@pytest.mark.long
@pytest.mark.parametrize("prefer", ["", "whole-cores"])
def test_a_workload_that_is_unpinned_and_pinned_again_without_memory_keeps_exclusive_cpus(host, prefer):
    with host.running():
        host.pin("db", cpu="2", memory="1Gi")
        host.start("db")
        host.unpin()
        host.pin("db", cpu="4", prefer=prefer)
        check_pin(host, "db", {"cpu": "4", "prefer": prefer})


@pytest.mark.long(light=True)
def test_a_resize_that_another_drop_in_would_undo_is_rejected_before_it_frees_cpus(host):
    with host.running():
        host.pin("db", cpu="4")
        host.overriding_slice = host.db["Slice"] = "system.slice"
        (host.manifests / "batch.yaml").write_text(WAITING_POD % 5)
        host.look()
        before = host.observe()
        with pytest.raises(AgentError, match="another drop-in overrides"):
            host.pin("db", cpu="2")
        assert host.observe() == before


@pytest.mark.long(light=True)
def test_a_running_pod_that_is_admitted_anew_keeps_a_limit_that_covers_its_usage(host):
    with host.running():
        host.pin("db", cpu="2", memory="1Gi")
        host.start("db")
    host.set_usage(host.group("db"), 700 * MIB)
    path = host.manifests / "pin-db.yaml"
    path.write_text(path.read_text().replace("1Gi", "64Mi"))
    for file in (host.folder / "state").iterdir():
        with suppress(IsADirectoryError):
            file.unlink()
    with host.running():
        status = host.host.agent.call("status", {})
        assert host.read_limit("db") == 1024 * MIB
        assert any("below current usage" in problem for problem in status["problems"])


@pytest.mark.long(light=True)
def test_a_pin_that_has_lost_its_memory_limit_can_be_resized_again(host):
    with host.running():
        host.pin("db", cpu="2", memory="1Gi")
        host.start("db")
        host.unpin()
        host.pin("db", cpu="2")
        host.pin("db", cpu="4", prefer="whole-cores")
        check_pin(host, "db", {"cpu": "4", "prefer": "whole-cores"})


@pytest.mark.long(light=True)
def test_only_a_lower_memory_limit_is_compared_with_the_usage(host):
    with host.running():
        host.pin("db", cpu="2", memory="1Gi")
        host.start("db")
        host.set_usage(host.group("db"), 1025 * MIB)  # the kernel lets some allocations exceed the limit
        assert "exclusive CPUs" in host.pin("db", cpu="3")[0]


@pytest.mark.long(light=True)
def test_a_manifest_that_an_edit_has_broken_is_not_replaced_with_fewer_options(host):
    with host.running():
        host.pin("db", cpu="2", memory="1Gi", queue="large")
        path = host.manifests / "pin-db.yaml"
        text = path.read_text()
        for old, new, message in (("kind: Pod", "kind: [", "invalid YAML"), ("1Gi", "0", "memory limit of 0")):
            path.write_text(text.replace(old, new))
            with pytest.raises(AgentError, match=rf"pin-db\.yaml.*{message}"):
                host.pin("db", cpu="3")
            assert (path.read_text(), host.read_limit("db")) == (text.replace(old, new), 1024 * MIB)


@pytest.mark.long(light=True)
def test_a_pin_that_cannot_become_non_preemptible_is_told_how_it_could(host):
    with host.running():
        host.pin("db", cpu="2", queue="small", preemptible=True)
        with pytest.raises(AgentError, match="quota") as raised:
            host.pin("db", cpu="1", preemptible=False)
        assert "first shrink it" in raised.value.hint
        host.pin("db", cpu="1")
        host.pin("db", preemptible=False)


@pytest.mark.long(light=True)
def test_the_hint_names_the_exceeded_bound_whatever_the_queue_is_called(host):
    host.set_queues(queue("no-quota", limit=2))
    with host.running():
        host.pin("db", cpu="2", queue="no-quota", preemptible=True)
        with pytest.raises(AgentError, match="exceeds limit") as raised:
            host.pin("db", cpu="3", preemptible=False)
        assert "raise its limit" in raised.value.hint

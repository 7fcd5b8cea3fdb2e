"""`pinfold pin` gives what was asked or changes nothing, says all that it did, and leaves advice that works."""

import errno
import json
import logging
import os
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.daemon.enforce.verification_tracker import PIN_COMMAND_SECONDS, ContainerVerifier
from pinfold.errors import AgentError
from pinfold.support.log import JSONFormatter, PlainFormatter
from tests.commands.pin.pin_histories import History, run_history
from tests.commands.pinned_host import Host


@pytest.fixture
def host(tmp_path):
    made = Host(tmp_path)
    with made.manager.listening():
        yield made


@pytest.fixture
def history(host):
    with History(host) as made:
        yield made


def pod(name, cpu):
    container = {"name": "app", "image": "example", "resources": {"limits": {"cpu": cpu, "memory": "64Mi"}}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [container]}}


def read_nodes(history, *names):
    return [str(history.read(name, "cpuset.mems")) for name in names]


@pytest.mark.long(light=True)
@pytest.mark.parametrize("seeds", [range(4), range(11, 15), range(32, 36)], ids=str)
def test_output_status_and_cgroups_agree_after_every_step(tmp_path, seeds):
    counts = Counter()
    for seed in seeds:
        (tmp_path / str(seed)).mkdir()
        host = Host(tmp_path / str(seed))
        with host.manager.listening():
            counts += run_history(host, seed, 25)
    assert counts.keys() >= {"accepted", "rejected", "advice"}


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("earlier", [{}, {"memory": "1Gi"}, {"memory": "512Mi"}], ids=["none", "same", "other"])
def test_memory_is_pinned_for_a_service_that_was_pinned_before_the_policy_became_static(history, earlier):
    history.pin("db", cpu="1", **earlier)
    history.restart("db")
    history.restart_agent(memory_policy="Static")
    history.pin("shop", cpu="2", memory="256Mi", prefer="numa-node=1")
    cpus, memory, _, step = history.pin("db", memory="1Gi")
    assert cpus == "db.service: exclusive CPU 1 (pod default/db)"
    assert (memory, step) == ("Memory: limit 1 GiB, pinned to NUMA node 0", "The workload is now running on these CPUs")
    assert read_nodes(history, "db", "shop") == ["0", "1"]


@pytest.mark.long(light=True)
@pytest.mark.parametrize("options", [{"memory": "2Gi"}, {"memory": "3Gi"}, {"memory": "2Gi", "cpu": "1"}], ids=str)
def test_memory_that_cannot_be_pinned_is_rejected_with_a_size_that_can(history, options):
    history.pin("db", cpu="2", memory="2Gi")
    history.restart_agent(memory_policy="Static")
    history.pin("shop", cpu="1", memory="256Mi", prefer="numa-node=1")
    assert history.pin("db", **options) is None
    with pytest.raises(AgentError) as raised:
        history.host.pin("db", **options)
    assert (raised.value.exit_status, "at most 1280Mi of memory" in raised.value.hint) == (1, True)
    assert history.pin("db", memory="1280Mi")[1] == "Memory: limit 1.2 GiB, pinned to NUMA node 0"


@pytest.mark.long(light=True)
def test_a_pin_whose_memory_another_keeps_from_being_pinned_is_told_the_command(history):
    history.pin("db", cpu="1", memory="1Gi")
    history.restart_agent(memory_policy="Static")
    _, _, memory, warning, _, _ = history.pin("shop", cpu="1", memory="512Mi", prefer="numa-node=1")
    assert memory == "Memory: limit 512 MiB, allocated on NUMA node 1, but not pinned yet"
    assert warning.endswith("because of pod default/db (run `pinfold pin db.service --memory 1Gi`)")
    history.follow("pinfold pin db.service --memory 1Gi")
    assert read_nodes(history, "db", "shop") == ["0", "1"]


@pytest.mark.long(light=True)
def test_a_command_that_unpins_the_memory_of_another_pin_says_so(history):
    history.pin("db", cpu="1", memory="512Mi")
    history.restart_agent(memory_policy="Static")
    history.pin("shop", cpu="1", memory="512Mi", prefer="numa-node=1")
    assert read_nodes(history, "shop") == ["1"]
    lines = history.pin("cache", cpu="1", memory="512Mi", prefer="numa-node=1")
    assert lines[3].startswith("Warning: pods default/cache, default/shop may use the memory of all NUMA nodes")


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("taken", "cpus", "nodes"), [("128Mi", "5", "1"), ("1Gi", "1", "0")])
def test_an_earlier_pin_keeps_its_cpus_unless_its_memory_does_not_fit_beside_them(history, taken, cpus, nodes):
    history.pin("shop", cpu="3", prefer="numa-node=0")
    history.pin("cache", cpu="1")
    history.pin("db", cpu="1", memory="512Mi")
    assert (str(history.read("cache", "cpuset.cpus")), str(history.read("db", "cpuset.cpus"))) == ("4", "5")
    history.unpin("shop")
    history.restart_agent(memory_policy="Static")
    history.pin("cache", memory=taken)
    history.pin("db", memory="512Mi")
    assert (str(history.read("db", "cpuset.cpus")), read_nodes(history, "db", "cache")) == (cpus, [nodes, "1"])


@pytest.mark.long(light=True)
def test_a_pin_that_moves_with_a_lower_limit_is_confined_before_the_command_ends(history):
    history.pin("db", cpu="1", memory="2Gi")
    history.restart("db")
    history.restart_agent(memory_policy="Static")
    assert "Memory: limit 1 GiB, pinned to NUMA node 1" in history.pin("db", memory="1Gi", prefer="numa-node=1")


@pytest.mark.long(light=True)
def test_a_rejected_command_does_not_pin_the_memory_of_the_manifest_that_it_replaces(history):
    history.pin("db", cpu="500m", memory="256Mi")
    history.restart("db")
    history.restart_agent(memory_policy="Static")
    assert history.pin("db", cpu="3", memory="1Gi", prefer="numa-node=1") is None
    assert read_nodes(history, "db") == ["0-1"]


@pytest.mark.long(light=True)
def test_an_earlier_pin_keeps_its_cpus_where_the_shared_pool_has_a_minimum(host):
    with History(host, options={"strict-cpu-reservation": "true"}) as history:
        history.pin("shop", cpu="3")
        history.pin("db", cpu="1", memory="512Mi")
        history.unpin("shop")
        history.restart_agent(memory_policy="Static")
        assert history.pin("db", memory="512Mi")[0] == "db.service: exclusive CPU 4 (pod default/db)"


@pytest.mark.long(light=True)
def test_the_last_pin_of_a_memory_group_is_told_how_to_leave_it(host):
    with History(host, memory_policy="Static") as history:
        history.pin("cache", cpu="1", memory="2Gi")
        history.pin("db", cpu="3", memory="256Mi")
        history.unpin("cache")
        command = "pinfold unpin db.service && systemctl try-restart db.service"
        assert f"run `{command}`, then pin it again" in history.format_status()
        history.follow(command)
        history.pin("db", cpu="3", memory="256Mi")
        assert read_nodes(history, "db") == ["0"]


@pytest.mark.long(light=True)
def test_a_resize_of_the_cpus_alone_leaves_the_memory_of_an_earlier_pin_as_it_is(history):
    history.pin("db", cpu="1", memory="1Gi")
    history.restart_agent(memory_policy="Static")
    assert history.pin("db", cpu="2")[1].endswith("; run `pinfold pin db.service --memory 1Gi`")
    assert read_nodes(history, "db") == ["0-1"]


@pytest.mark.long(light=True)
@pytest.mark.parametrize("count", ["2", "3"])
def test_a_running_service_gets_exclusive_cpus_once_the_cpu_policy_is_static(host, count):
    with History(host, cpu_policy="none") as history:
        assert history.pin("db", cpu="2")[1].startswith("No exclusive CPUs: cpuManagerPolicy is none")
        history.restart("db")
        history.restart_agent(cpu_policy="static")
        assert "run `pinfold pin db.service --cpu 2`" in history.format_status()
        assert history.pin("db", cpu=count)[0].startswith("db.service: exclusive CPUs")


@pytest.mark.long(light=True)
def test_a_pin_that_loses_its_pinned_memory_may_use_all_numa_nodes_again(host):
    with History(host, memory_policy="Static") as history:
        history.pin("db", cpu="1", memory="1Gi", prefer="numa-node=0")
        history.restart("db")
        history.restart_agent(memory_policy="None")
        history.pin("db", prefer="numa-node=1")
        assert read_nodes(history, "db") == ["0-1"]


@pytest.mark.long(light=True)
def test_a_rejected_pin_of_an_unpinned_service_leaves_no_resize_behind(history):
    history.pin("db", cpu="500m")
    history.restart("db")
    history.unpin("db")
    assert history.pin("db", cpu="1") is None
    assert history.fetch_pods()["db"]["resize"] == "none"


@pytest.mark.long(light=True)
def test_a_lost_drop_in_is_restored_without_a_memory_limit_under_the_static_policy(history):
    history.pin("db", cpu="1")
    history.restart_agent(memory_policy="Static")
    (drop_in,) = history.host.host.units.glob("db.service.d/*")
    drop_in.unlink()
    history.host.bus.reload()
    history.host.restart()
    assert "run `pinfold pin db.service`" in history.format_status()
    history.follow("pinfold pin db.service")
    assert drop_in.exists()


@pytest.mark.parametrize(("size", "shown"), [("32G", "29.8 GiB"), ("512Mi", "512 MiB")])
def test_the_limit_is_shown_in_binary_units(history, size, shown):
    assert history.pin("db", cpu="1", memory=size)[1].startswith(f"Memory: limit {shown}, not pinned: ")


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(("policy", "count"), [("stop", 1), ("kill", 1), ("continue", 0)])
def test_a_first_limit_is_preceded_by_a_notice_if_one_kill_stops_the_service(history, policy, count):
    host, notices = history.host, []
    host.db["OOMPolicy"] = policy
    host.announce = lambda line: notices.append((line, host.read_limit("db")))
    for options in ({"cpu": "1"}, {"memory": "1Gi"}, {"memory": "2Gi"}):
        history.pin("db", **options)
    history.pin("shop", cpu="1", memory="1Gi")
    assert len(notices) == count
    for line, limit in notices:
        assert limit is None
        assert f"OOMPolicy={policy}, so one OOM kill at the memory limit stops the whole service" in line
        assert "OOMPolicy=continue" in line
    assert not any("OOMPolicy" in text for text in host.files().values())


def test_the_first_pin_of_a_running_service_logs_only_that_it_must_restart(history, caplog):
    history.restart("db")
    history.pin("db", cpu="1")
    (reason,) = [record.facts["reason"] for record in caplog.records if record.msg == "allocation checked"]
    assert reason == "db.service still runs in /system.slice/db.service; run `systemctl restart db.service`"


@pytest.mark.long(light=True)
def test_another_slice_is_logged_once_no_command_can_explain_it(host, caplog):
    enforcement, clock = host.enforcement(), SimpleNamespace(now=0.0)
    with host.agent(enforcement) as manager:
        host.pin("db", cpu="1")
        host.db["Slice"] = "system.slice"
        host.restart()
        host.look()
    verifier = ContainerVerifier(enforcement, lambda: clock.now)
    for clock.now, count in ((0.0, 0), (PIN_COMMAND_SECONDS - 1, 0), (PIN_COMMAND_SECONDS, 1), (1e6, 1)):
        verifier.update(manager.snapshot, ())
        assert sum("has Slice=system.slice" in record.facts.get("reason", "") for record in caplog.records) == count


def test_the_journal_has_the_sizes_of_a_resize_only_once(history, caplog):
    history.pin("db", cpu="1")
    with caplog.at_level(logging.INFO):
        history.pin("db", cpu="2")
    records = [record for record in caplog.records if record.msg.startswith("resize")]
    lines = [PlainFormatter(journal=True).format(record) for record in records]
    assert len(lines) == 3
    assert all("uid=pin.db cpu=1->2" in line and "containers" not in line for line in lines), lines
    assert "Pod resize completed" in JSONFormatter().format(records[-1])


def fill_disk(monkeypatch, directory):
    write = FileOps.write

    def write_unless_full(files, descriptor, data):
        if Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to(directory):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(files, descriptor, data)

    monkeypatch.setattr(FileOps, "write", write_unless_full)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("options", [{"memory": "1Gi"}, {"cpu": "1"}, {"prefer": "numa-node=1"}], ids=str)
def test_a_pin_that_keeps_its_size_fails_if_its_new_allocation_cannot_be_saved(host, monkeypatch, options):
    with History(host, cpu_policy="none" if "cpu" in options else "static") as history:
        history.pin("db", cpu="1", memory="1Gi", prefer="" if "cpu" in options else "numa-node=0")
        history.restart_agent(cpu_policy="static", memory_policy="Static")
        files = host.files()
        fill_disk(monkeypatch, host.folder / "state")
        with pytest.raises(AgentError, match="No space left on device"):
            host.pin("db", **options)
        assert host.files() == files


def test_a_pin_gets_the_error_of_an_agent_that_cannot_save_until_it_can(history, monkeypatch):
    host = history.host
    with monkeypatch.context() as patch:
        fill_disk(patch, host.folder / "state")
        (host.manifests / "web.json").write_text(json.dumps(pod("web", "100m")))
        host.look()
        with pytest.raises(AgentError, match="No space left on device") as raised:
            host.pin("db", cpu="1")
    assert (raised.value.exit_status, raised.value.hint.startswith("free up space on ")) == (3, True)
    assert host.pin("db", cpu="1")[0].startswith("db.service: exclusive CPU")


@pytest.mark.parametrize("directory", ["manifests", "system", "state"])
def test_a_full_disk_is_named_in_the_hint(history, monkeypatch, directory):
    fill_disk(monkeypatch, history.host.folder / directory)
    with pytest.raises(AgentError, match="No space left on device") as raised:
        history.host.pin("db", cpu="1")
    assert raised.value.hint.startswith("free up space on ")
    assert history.host.files() == {}

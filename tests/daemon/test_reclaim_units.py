"""When the agent asks systemd about a victim's units, and how long it holds an evicted service."""

from __future__ import annotations

import json
import shutil

import pytest

from agent.formats.redaction import Redaction
from agent.model.eviction import StopEffect
from agent.node.state.holds import hold_path
from agent.queues.accounting.activity import Activity
from agent.queues.output.page import render_page
from tests.daemon.queued_host import QueuedHost, queue


@pytest.fixture
def host(tmp_path):
    made = QueuedHost(tmp_path, queue("prod", 4, priority=200), queue("research", 3))
    made.start()
    made.put("pin.batch", "research", 5, "preemptible", runs=True)
    yield made
    made.kill()


def evict(host):
    host.put("urgent", "prod", 4)
    host.wait(30)
    assert host.sizes() == {"urgent": 4}


def is_held(host):
    return hold_path(host.directory, "pin.batch").exists()


def test_systemd_is_not_asked_unless_a_victim_was_found(host):
    host.call("status")
    host.put("large", "research", 6, "preemptible")
    host.wait(60)
    assert (list(host.reasons()), host.workloads.readings) == (["large"], 0)


def test_service_is_held_before_it_is_stopped_and_until_it_is_started(host):
    holds = []
    host.workloads.on_terminate = lambda: holds.append(is_held(host))
    evict(host)
    host.restart()
    assert (holds, is_held(host)) == ([True], True)
    host.delete("urgent")
    assert (host.workloads.actions[-1], is_held(host)) == (("start", "batch.service"), False)


def test_broken_manifest_does_not_end_an_eviction_but_a_deleted_one_does(host):
    evict(host)
    broken = host.folder / "manifests/pin-batch.yaml"
    broken.write_text("kind: [")
    host.delete("pin.batch")
    assert (host.workloads.running, is_held(host)) == (set(), True)
    broken.unlink()
    host.wait(1)
    assert (host.workloads.running, is_held(host)) == ({"pin.batch"}, False)


def test_deleted_files_are_written_again_and_a_damaged_one_lifts_the_holds(host):
    evict(host)
    shutil.rmtree(hold_path(host.directory, "pin.batch").parent)
    (host.directory / "evictions").unlink()
    host.call("status")
    assert (is_held(host), (host.directory / "evictions").exists()) == (True, True)
    (host.directory / "evictions").write_text("{")
    host.restart()
    assert not is_held(host)


def test_eviction_is_cancelled_if_an_obstacle_has_appeared_while_the_agent_was_down(host):
    host.workloads.on_terminate = lambda: host.workloads.effects.update({"pin.batch": StopEffect(obstacle="new")})
    host.workloads.dies = "before"
    host.put("urgent", "prod", 4)
    host.call("look")
    assert (host.sizes(), host.workloads.running, is_held(host)) == ({"pin.batch": 5}, {"pin.batch"}, False)
    assert host.state.pods["pin.batch"].phase != "terminating"


def test_page_names_the_units_and_the_support_bundle_does_not(host):
    host.workloads.effects["pin.batch"] = StopEffect(("secret.socket",))
    evict(host)
    page = render_page(host.service.get_shard_view(), Activity(evictions=host.reclaim.evictions))
    assert ("it also stops secret.socket" in page, "started when it returns: batch.service" in page) == (True, True)
    redacted = json.dumps(Redaction(b"key").status(host.call("status")))
    assert ("secret" in redacted, "batch" in redacted) == (False, False)

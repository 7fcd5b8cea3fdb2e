"""Interference on this machine's own cgroups, with real processes."""

import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.enforcement.cgroups.cgroup_parent import need_cpus, real_parent
from tests.harness.agents import PATIENCE_SECONDS, pod_text, running
from tests.harness.ports import reserve_port

pytestmark = pytest.mark.real
# The busy process needs this to stand out on a busy machine. It then starves other tests, so it must end soon, and
# `explain` needs the same priority.
HIGH_PRIORITY = ("nice", "-n", "-10")


def test_interference_is_attributed_to_busy_host_process(tmp_path: Path) -> None:
    ports = {"http": {"port": reserve_port()}, "metrics": {"port": reserve_port()}}
    annotated = pod_text("db", "1").replace(
        "metadata:\n", "metadata:\n  annotations: {cpu-c-states.crio.io/main: enable}\n"
    )

    def scrape(section: str) -> str:
        url = f"http://127.0.0.1:{ports[section]['port']}/metrics"
        with urllib.request.urlopen(url, timeout=PATIENCE_SECONDS) as response:
            return str(response.read().decode())

    with real_parent(frozenset({"cpuset", "cpu", "memory"})) as (hierarchy, parent):
        need_cpus(2, hierarchy)
        enforcement = {"backend": "cgroup", "parent": str(parent), "periodSeconds": 0.2}
        with running(tmp_path, node={"root": "/"}, enforcement=enforcement, **ports) as agent:
            agent.manifest("db", annotated)
            agent.until_pod("db")
            cpu = agent.cpus()["db"]
            command, _ = agent.run_in("db", "exec sleep 600")
            with command, subprocess.Popen([*HIGH_PRIORITY, "sh", "-c", "while :; do :; done"]) as noise:
                try:
                    os.sched_setaffinity(noise.pid, {int(cpu)})
                    status = agent.until(lambda now: any(each["excess"] == "others" for each in now["interference"]))
                    explain = [
                        "-m",
                        "pinfold",
                        "explain",
                        "db",
                        "-o",
                        "json",
                        "--socket",
                        str(tmp_path / "control.sock"),
                    ]
                    (explained,) = json.loads(subprocess.check_output([*HIGH_PRIORITY, sys.executable, *explain]))
                    private, public = scrape("http"), scrape("metrics")
                finally:
                    noise.kill()
                    command.terminate()
    (reading,) = status["interference"]
    assert (reading["level"], status["ready"]) == ("disturbed", True)
    assert hierarchy.version == 2 or reading["lost"] is None
    (finding,) = explained["interference"]
    assert any(f"(sh, PID {noise.pid})" in each["message"] for each in finding["causes"]), finding
    assert finding["notChecked"] == []
    assert "pinfold does not act on the annotation cpu-c-states.crio.io/main" in explained["notes"][-1]
    assert 'pod_name="db",container_name="main"} 1\n' in private
    assert f'pinfold_interference_disturbed{{cpus="{cpu}",level="container"}} 1\n' in public
    assert "pod_name" not in public

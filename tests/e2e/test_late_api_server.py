"""A reboot after which the API server starts late. The agent runs as a host service and starts before the kubelet."""

import shlex
import sys
import time

import pytest

from pinfold.reconcile.completeness import SETTLE_SECONDS
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, assert_pinned, pod
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.cache import REPOSITORY

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("reboots"), pytest.mark.timeout(1200)]

CONFIG = """\
cpuManagerPolicy: static
reservedSystemCPUs: "0"
sources: {manifests: null, kubelet: {url: "http://127.0.0.1:10255"}}
enforcement: {nri: {}, periodSeconds: 1}
"""


def test_allocations_survive_a_reboot_when_the_api_server_starts_late(cluster):
    config, log = cluster.directory / "service.yaml", cluster.directory / "log/pinfold.log"
    config.write_text(CONFIG)
    command = shlex.join([sys.executable, "-m", "pinfold", "run", "--config", str(config)])

    def start_agent():
        cluster.run(
            "sh", "-c", f"setsid {command} > {log} 2>&1 < /dev/null & echo $! > /run/pinfold.pid", cwd=REPOSITORY
        )
        wait_for_value(lambda: cluster.metric("pinfold_nri_connected"), 1, **POLLING)

    kubelet = cluster.directory / "var/lib/kubelet/config.yaml"
    with cluster.with_lines("kubelet", kubelet, "readOnlyPort: 10255\n"), cluster.agent_down():
        try:
            start_agent()
            cluster.start(pod("pinned", ONE_CPU), pod("web", {"requests": {"cpu": "100m"}}))
            cpus = assert_pinned(cluster.first_cpus("pinned"))
            cluster.node("down")
            cluster.node("up", "--bare")
            try:
                start_agent()
                cluster.node("start", "kubelet")
                wait_for_value(lambda: cluster.metric('pinfold_source_readable{source="kubelet"}'), 1, **POLLING)
                time.sleep(2 * SETTLE_SECONDS + 2)  # nothing must happen, also after two more polls
                assert cluster.metric("kubelet_cpu_manager_exclusive_cpu_allocation_count") == 1
            finally:
                cluster.node("control-plane")
            wait_until(lambda: cluster.restarts("pinned") and cluster.restarts("web"), "the containers", **POLLING)
            cluster.wait("condition=Ready", "pod/pinned", "pod/web")
            assert (cluster.first_cpus("pinned"), cluster.first_cpus("web")) == (cpus, cluster.cpus - cpus)
        finally:
            print(log.read_text())
            cluster.run("sh", "-c", "kill $(cat /run/pinfold.pid)", check=False)

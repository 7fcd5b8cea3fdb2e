"""Guest steps for `test_interference.py`, whose boot they share: the services of docs/optional/teams.md."""

import json
from pathlib import Path
from typing import Any

from tests.node_vm.guest import CGROUP, cgroup_settings, guide_blocks, properties, run_block, sh, status, until

LOG, GO = Path("/run/teams/log"), Path("/run/teams/go")
# It logs its first CPUs, is restarted whenever it exits, and stops only when the test lets it.
INDEXER = f"""\
[Service]
User=nobody
Restart=always
TimeoutStopSec=600
KillMode=mixed
ExecStart=/bin/sh -c 'grep Cpus_allowed_list /proc/self/status >> {LOG}; exec sleep 1000'
ExecStop=/bin/sh -c 'echo stopping >> {LOG}; until [ -e {GO} ]; do sleep 1; done'
"""
# It fails when the indexer stops, until it reaches its start limit.
CLIENT = f"""\
[Unit]
Wants=indexer.service
After=indexer.service
StartLimitIntervalSec=600
StartLimitBurst=2
[Service]
Restart=on-failure
ExecStart=/bin/sh -c 'while [ ! -e {GO} ] || systemctl -q is-active indexer; do sleep 2; done; exit 1'
"""
# another user's process that ignores SIGTERM; the agent has no CAP_KILL
STUBBORN = ("setpriv", "--reuid=nobody", "sh", "-c", "trap '' TERM; touch /run/teams/stubborn; exec sleep 1001")


def describe(unit: str) -> dict[str, str]:
    facts = properties(unit, "ActiveState", "ControlGroup")
    return facts | (cgroup_settings(CGROUP / facts["ControlGroup"].lstrip("/")) if facts["ControlGroup"] else {})


def admitted() -> list[str]:
    return sorted(pod["name"] for pod in status()["pods"])


def teams() -> Any:
    """Run the guide's last section on 6 CPUs. The agent is killed while the victim waits."""
    sh("systemctl", "stop", "db-main", "team-own")
    sh("systemctl", "kill", "--signal=KILL", "pinfold.slice")
    for path in Path("/etc/pinfold/manifests").iterdir():
        path.unlink()
    run_block(guide_blocks("queues")[0].replace("$PWD/", "").replace("try/", "/etc/pinfold/"))
    LOG.parent.mkdir()
    LOG.parent.chmod(0o777)
    Path("/etc/systemd/system/indexer.service").write_text(INDEXER)
    Path("/etc/systemd/system/shop.service").write_text("[Service]\nExecStart=/bin/sleep 1000\n")
    Path("/etc/systemd/system/client.service").write_text(CLIENT)
    sh("systemctl", "restart", "pinfold", seconds=300)
    until(lambda: not admitted(), "no pods")
    first, second = guide_blocks("services")[0].splitlines()
    seen: dict[str, Any] = {"first": run_block(first), "before": describe("indexer")}
    sh("systemctl", "start", "client")
    run_block(f"(until grep -q stopping {LOG}; do sleep 1; done; sleep 3; touch {GO}) > /dev/null 2>&1 &")
    seen |= {"second": run_block(second), "shop": describe("shop"), "evicted": describe("indexer"), "status": status()}
    seen["over"] = sh("pinfold", "pin", "shop", "--cpu", "13")
    until(lambda: properties("client", "ActiveState")["ActiveState"] == "failed", "the client's failure")
    sh("systemctl", "kill", "--signal=KILL", "pinfold")
    seen["started"] = sh("systemctl", "start", "indexer")
    sh("systemctl", "stop", "shop")
    Path("/etc/pinfold/manifests/pin-shop.yaml").unlink()
    until(lambda: LOG.read_text().count("Cpus_allowed_list") == 2, "the service's return")
    until(lambda: properties("client", "ActiveState")["ActiveState"] == "active", "the client's return")
    sh("systemctl", "stop", "client")
    return seen | {"after": describe("indexer"), "log": LOG.read_text()}


def stubborn_command() -> Any:
    labels = {"kai.scheduler/queue": "research", "kai.scheduler/preemptibility": "preemptible"}
    for name, own in (("batch", labels), ("urgent", {"kai.scheduler/queue": "prod"})):
        container = {"name": "main", "image": "none", "resources": {"limits": {"cpu": "2", "memory": "64Mi"}}}
        spec = {"terminationGracePeriodSeconds": 1, "containers": [container]}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": own}, "spec": spec}
        Path(f"/etc/pinfold/manifests/{name}.json").write_text(json.dumps(pod))
        until(lambda: name in admitted(), name)  # noqa: B023 - called in this iteration
        if name == "batch":
            sh("systemd-run", "--unit=batch", "pinfold", "exec", "batch", "main", "--", *STUBBORN)
            until(Path("/run/teams/stubborn").exists, "the command")
    return {"left": sh("pgrep", "-fx", "sleep 1001")["said"], "pods": admitted(), "problems": status()["problems"]}

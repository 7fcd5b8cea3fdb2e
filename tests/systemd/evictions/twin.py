"""The steps of `test_evictions.py` in the container: services with many kinds of dependencies, across two boots."""

import json
import socket
from pathlib import Path

from tests.systemd.evictions import graphs, host
from tests.systemd.evictions.host import DAEMON, JOB, systemctl

PINS = {"cache": 4, "web": 1, "echo@": 1, "nightly": 1, "crawler": 1}
NEEDS_CACHE = "Requires=cache.service\nAfter=cache.service"
# the [Unit] section, the type's section, and whether the unit is enabled
UNITS = {
    "cache.service": ("", f"{DAEMON}\nRestart=always", True),
    "api.service": ("Requires=store.service\nAfter=store.service", f"{DAEMON}\nRestart=always", True),  # an alias
    "exporter.service": ("BindsTo=cache.service\nAfter=cache.service", DAEMON, True),
    "worker@1.service": ("PartOf=cache.service", DAEMON, False),
    "both.service": (f"{NEEDS_CACHE}\nRequisite=crawler.service\nAfter=crawler.service", DAEMON, True),
    "stack.target": ("Requires=api.service", "", True),
    "srv.mount": (f"{NEEDS_CACHE}\nDefaultDependencies=no", "What=tmpfs\nWhere=/srv\nType=tmpfs", True),
    "migrate.service": (NEEDS_CACHE, JOB, False),
    "app.service": ("Requires=migrate.service\nAfter=migrate.service", DAEMON, True),
    "report.service": (NEEDS_CACHE, JOB, False),
    "unused.service": (NEEDS_CACHE, DAEMON, False),
    "portal.service": (NEEDS_CACHE, DAEMON, False),
    "portal.socket": ("", "ListenStream=/run/portal.sock", True),
    "web.service": ("", DAEMON, True),
    "web.socket": ("", "ListenStream=/run/web.sock", True),
    "echo@.service": ("", "ExecStart=/bin/cat\nStandardInput=socket", False),
    "echo.socket": ("", "ListenStream=/run/echo.sock\nAccept=yes", True),
    "nightly.service": ("", JOB, False),
    "nightly.timer": ("", "OnActiveSec=1d", True),
    "nightly.path": ("", "PathChanged=/run/nightly", True),
    "crawler.service": ("", f"{DAEMON}\nKillSignal=SIGUSR1", True),  # its stop leaves it failed
}
NAMES = [name for name in UNITS if name != "echo@.service"]


def snapshot(**more):
    states = host.settle(NAMES)
    return {"states": states, "runs": host.count_runs(NAMES), "problems": host.list_problems(), **more}


def snapshot_of_eviction(**more):
    """Wait for the periodic check that stops idle triggers and clears failures."""

    def is_checked():
        states = host.settle(NAMES)
        triggers = [state for name, state in states.items() if name.endswith((".socket", ".timer", ".path"))]
        return "failed" not in states.values() and "active" not in triggers

    host.until(is_checked, "the check of the evicted units")
    return snapshot(**more)


def start_all():
    systemctl("stop", "web.service")  # its socket cannot start while it runs
    names = [*(name for name in NAMES if UNITS[name][2]), "worker@1.service"]
    host.CLIENTS.systemd.start_together("all.service", "Start the enabled units", names, ())
    host.wait_for_systemd(NAMES)


def evict():
    host.request("urgent", 8)
    host.settle()


def give_back(**more):
    host.request("urgent", 0)
    return snapshot(**more)


def connect(name):
    client = socket.socket(socket.AF_UNIX)
    client.setblocking(False)
    client.connect_ex(f"/run/{name}.sock")
    return client


def before():
    for name, (unit, body, enabled) in UNITS.items():
        host.write_unit(name, unit, body, enabled=enabled)
    (host.UNITS / "store.service").symlink_to(host.UNITS / "cache.service")
    host.write_unit("shop.service", "", DAEMON)
    host.install()
    for name, cpu in PINS.items():
        host.pin(name, cpu)
    start_all()
    systemctl("start", "report", "nightly")
    return snapshot(pin=host.pin("cache", 4), explain=host.pinfold("explain", "cache"))


def evicted():
    with connect("echo") as client:
        host.until(lambda: host.CLIENTS.systemd.list_active_units("echo@*.service"), "an instance")
        said = host.pin("shop", 8, "prod", preemptible=False)
        client.setblocking(True)
        return snapshot_of_eviction(pin=said, status=host.pinfold("status"), received=len(client.recv(1)))


def started_by_others():
    systemctl("kill", "--signal=STOP", "pinfold")
    starts = [systemctl("start", name) for name in (*["cache"] * 6, "api", "nightly", "web.socket")]
    with connect("web"):
        host.until(lambda: host.read_states(["web.socket"])["web.socket"] == "failed", "the trigger limit")
    shown = systemctl("status", "cache").stdout
    systemctl("kill", "--signal=KILL", "pinfold")
    return snapshot_of_eviction(codes=[done.returncode for done in starts], shown=shown)


def returned():
    host.unpin("shop")
    return snapshot()


def cancelled():
    evict()
    systemctl("disable", "--no-reload", "--now", "crawler")
    systemctl("mask", "--no-reload", "--runtime", "worker@1")
    seen = give_back(status=host.pinfold("status"))
    systemctl("unmask", "--no-reload", "--runtime", "worker@1")
    systemctl("enable", "--no-reload", "crawler")
    start_all()
    return seen


def released():
    evict()
    seen = snapshot(said=host.pinfold("release", "--apply"))
    host.CLIENTS.agent.call("pause", {"on": False})
    return {**seen, "resumed": snapshot_of_eviction(), "returned": give_back()}


def obstacles():
    """Return what `pin` says about a dependent that no eviction may stop."""
    seen = {}
    for name, dependent in (("system", "multi-user.target"), ("agent", "pinfold.service")):
        link = host.UNITS / f"{dependent}.requires/crawler.service"
        link.parent.mkdir()
        link.symlink_to(host.UNITS / "crawler.service")
        systemctl("daemon-reload")
        seen[name] = host.pin("crawler", 1)
        link.unlink()
    systemctl("daemon-reload")
    return seen


def protected_pin():
    """`billing` is not preemptible, and needs `cache`. `urgent` then fits only if `cache` is evicted."""
    host.unpin("nightly")
    host.write_unit("billing.service", NEEDS_CACHE, DAEMON)
    host.pin("billing", 1, "prod", preemptible=False)
    systemctl("start", "billing")
    host.request("urgent", 7)
    seen = snapshot(pin=host.pin("cache", 4), explain=host.pinfold("explain", "urgent"))
    seen["billing"] = host.read_states(["billing.service"])["billing.service"]
    host.request("urgent", 0)
    systemctl("stop", "billing")
    host.unpin("billing")
    host.pin("nightly", 1)
    return seen


def before_reboot():
    evict()
    return snapshot_of_eviction()


def rebooted():
    host.until(host.status, "the agent")
    return snapshot_of_eviction()


def returned_after_reboot():
    return give_back()


def released_offline():
    evict()
    systemctl("stop", "pinfold")
    seen = {"said": host.pinfold("release", "--apply"), "states": host.wait_for_systemd(NAMES)}
    systemctl("start", "pinfold")
    host.request("urgent", 0)
    host.CLIENTS.agent.call("pause", {"on": False})
    return {**seen, "resumed": snapshot()}


def unpinned():
    evict()
    said = host.unpin("cache")
    partly = host.settle(NAMES)
    systemctl("stop", "pinfold")
    return {"said": said, "partly": partly, "offline": host.unpin("crawler"), "states": host.wait_for_systemd(NAMES)}


def restarted():
    host.request("urgent", 0)
    systemctl("start", "pinfold")
    host.until(lambda: host.read_states(["web.service"])["web.service"] == "active", "the start of web")
    return {"start": systemctl("start", "nightly").returncode, "problems": host.list_problems()}


def removed():
    systemctl("stop", "cache")
    host.pin("cache", 4)
    start_all()
    evicted_states = before_reboot()["states"]
    systemctl("stop", "pinfold")
    plan = host.pinfold("uninstall")
    planned_states = host.wait_for_systemd(NAMES)
    said = host.pinfold("uninstall", "--apply", "--force", "--keep-unit")  # as in debian/prerm
    seen = {"plan": plan, "said": said, "states": host.wait_for_systemd(NAMES), "evicted": evicted_states}
    return {**seen, "planned": planned_states, "left": [path.name for path in Path("/var/lib/pinfold").iterdir()]}


def random_graphs():
    seeds = json.loads(Path("/job/seeds").read_text())
    host.request("urgent", 0)
    systemctl("start", "pinfold")
    return graphs.check_graphs(seeds)


BOOTS = (
    (before, evicted, started_by_others, returned, cancelled, released, obstacles, protected_pin, before_reboot),
    (rebooted, returned_after_reboot, released_offline, unpinned, restarted, removed, random_graphs),
)

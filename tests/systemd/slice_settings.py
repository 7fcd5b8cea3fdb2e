"""The steps of `test_slice_settings.py` in the container, across two boots. Each runs the hints that it gets."""

import re
import shutil

from pinfold.commands.pin.pinning import pin_workload
from pinfold.commands.pin.unpinning import unpin_workload
from pinfold.errors import AgentError
from pinfold.model.quantity import Quantity
from tests.systemd.evictions import host
from tests.systemd.evictions.host import CLIENTS, DAEMON, UNITS, systemctl

# Lists, repeated and reset settings, spaces, quotes, a percentage, a dependency, and a setting of a later systemd.
TEMPLATE_SLICE = """\
[Unit]
Description=The workers
After=network.target time-sync.target
[Slice]
DevicePolicy=closed
DeviceAllow=/dev/zero r
DeviceAllow=
DeviceAllow=/dev/null rw
DeviceAllow=char-pts rw
IPAddressDeny=10.0.0.0/8 10.1.0.0/16 \\
  192.168.0.0/16
IOReadBandwidthMax=/var 5M
SocketBindDeny=any
SocketBindAllow=tcp:80
RestrictNetworkInterfaces=lo eth0 eth1
TasksMax=10%
MemoryMax=1G
Later=it's "$(a)" b
"""
SHOWN = "DevicePolicy,DeviceAllow,IOReadBandwidthMax,SocketBindDeny,SocketBindAllow,RestrictNetworkInterfaces,TasksMax"


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    systemctl("daemon-reload")


def set_property(*arguments):
    done = systemctl("set-property", *arguments)
    assert done.returncode == 0, done.stdout


def add_service(name, settings=""):
    write(UNITS / name, f"[Service]\n{DAEMON}\n{settings}\n")


def show(unit, names):
    """Return the words of these properties, in an order that does not depend on systemd's hash tables."""
    return sorted(re.split(r"[\s=]+", systemctl("show", unit, f"--property={names}").stdout.strip()))


def value(unit, name):
    return " ".join(sorted(systemctl("show", unit, "--value", f"--property={name}").stdout.split()))


def slices_of(service):
    """Return the slices in which a service runs after a restart, innermost first."""
    assert systemctl("restart", service).returncode == 0
    return value(service, "ControlGroup").split("/")[-2:0:-1]


def pin(name, *, container=False, **sizes):
    limits = {resource: Quantity.parse(text) for resource, text in ({"cpu": "1"} | sizes).items()}
    try:
        return "\n".join(pin_workload(CLIENTS, name, limits, container=container))
    except AgentError as error:
        return f"error: {error}; {error.hint}"


def follow(message):
    """Run the command in a message."""
    (command,) = re.findall(r"run `([^`]*daemon-reload[^`]*)`", message)
    done = host.run("sh", "-ec", command)
    assert (done.returncode, done.stdout) == (0, ""), (command, done.stdout)


def pin_with_hint(name, **sizes):
    rejected = pin(name, **sizes)
    left = [path.name for path in host.MANIFESTS.glob(f"pin-{name.partition('@')[0]}*")]
    follow(rejected)
    return {"rejected": rejected, "left": left, "pinned": pin(name, **sizes), "problems": host.list_problems()}


def remove(*services):
    for service in services:
        host.unpin(service)
        systemctl("stop", service)


def stock():
    host.install()
    for name in ("web.service", "plain@.service", "worker@.service"):
        add_service(name)
    write(UNITS / "system.slice.d/50-pinfold.conf", "[Slice]\nAllowedCPUs=0-23\n")  # as `pinfold host-services` does
    write(UNITS / "-.slice.d/oomd.conf", "[Slice]\nManagedOOMSwap=kill\n")  # as in Debian 12's systemd-oomd
    write(UNITS / "slice.d/all.conf", "[Slice]\nMemorySwapMax=1G\n")  # the slices of pins get that too
    set_property("system.slice", "CPUWeight=50", "IOAccounting=yes", "TasksMax=infinity", "IPAddressAllow=")
    said = [pin(name) for name in ("web", "plain@a", "getty@tty9")]
    problems = host.list_problems()
    remove("getty@tty9")
    return {"said": said, "problems": problems, "slices": slices_of("web")}


def added_later():
    set_property(
        "system.slice", "IPAddressDeny=any", "IPAddressAllow=localhost", "IPAddressAllow=10.0.0.0/8 11.0.0.0/8"
    )
    seen = {"status": host.pinfold("status"), "doctor": host.pinfold("doctor"), "before": host.list_problems()}
    seen |= {"resized": pin("web", cpu="2"), "new": pin("worker@a"), "container": pin("box", container=True)}
    unpin_workload(CLIENTS, "box", container=True)
    follow(seen["before"][0])
    seen |= {"after": host.list_problems(), "allowed": value("pinfold.slice", "IPAddressAllow")}
    set_property("system.slice", "IPAddressAllow=")
    seen["tightened"] = host.list_problems()
    follow(seen["tightened"][0])
    return seen | {"finally": host.list_problems(), "allowed finally": value("pinfold.slice", "IPAddressAllow")}


def template():
    write(UNITS / "system-worker.slice", TEMPLATE_SLICE)
    systemctl("start", "worker@a")
    seen = pin_with_hint("worker@a")
    own, root = slices_of("worker@a")
    seen |= {"original": show("system-worker.slice", SHOWN), "copy": show(own, SHOWN), "own": own}
    seen |= {
        "text": systemctl("cat", own).stdout,
        "memory": value("worker@a", "MemoryMax"),
        "running": host.list_problems(),
    }
    seen["others"] = [value(unit, "DevicePolicy") for unit in (root, slices_of("plain@a")[0])]
    remove("worker@a")
    host.until(lambda: host.settle([own])[own] == "inactive", "the removal of the slice")
    return seen | {"again": pin("worker@a")}


def nested():
    add_service("shop.service", "Slice=team-shop.slice")
    write(UNITS / "team.slice", "[Slice]\nDeviceAllow=/dev/null rw\nDeviceAllow=/dev/zero r\nTasksMax=40\n")
    write(UNITS / "team-.slice.d/all.conf", "[Slice]\nDeviceAllow=/dev/null r\nTasksMax=60\n")
    seen = pin_with_hint("shop")
    own = slices_of("shop")[0]
    seen |= {"devices": [value(unit, "DeviceAllow") for unit in (own, "shop")], "tasks": value(own, "TasksMax")}
    write(UNITS / "team.slice.d/more.conf", "[Slice]\nIOWeight=7\n")
    seen["later"] = host.list_problems()
    follow(seen["later"][0])
    return seen | {"finally": host.list_problems(), "kept": [value(own, name) for name in ("TasksMax", "IOWeight")]}


def per_connection():
    add_service("echo@.service")
    write(UNITS / "echo.socket", "[Socket]\nListenStream=/run/echo.sock\nAccept=yes\n")
    write(UNITS / "system-.slice.d/all.conf", "[Slice]\nMemoryHigh=2G\n")
    seen = pin_with_hint("echo@") | {"limit": value("echo@1.service", "MemoryHigh")}
    host.unpin("echo@")
    shutil.rmtree(UNITS / "system-.slice.d")
    systemctl("daemon-reload")
    return seen | {"others": seen["problems"], "problems": host.list_problems()}


def for_every_slice():
    """One half of a family comes from slice.d, and the administrator has set the other on pinfold.slice."""
    write(UNITS / "slice.d/udp.conf", "[Slice]\nSocketBindDeny=udp\n")
    write(UNITS / "pinfold.slice.d/own.conf", "[Slice]\nSocketBindAllow=udp:1\n")
    write(UNITS / "system.slice.d/ports.conf", "[Slice]\nSocketBindAllow=udp:53\n")
    problem = host.list_problems()[-1]
    follow(problem)
    ports = [show(unit, "SocketBindAllow,SocketBindDeny") for unit in ("system.slice", "pinfold.slice")]
    seen = {"problem": problem, "ports": ports, "problems": host.list_problems()}
    (UNITS / "slice.d/udp.conf").unlink()
    write(UNITS / "system.slice.d/ports.conf", "")
    return seen


def size_limits():
    add_service("db@.service")
    set_property("system-db.slice", "MemoryMax=128M")
    seen = {"within": pin("db@a", memory="64Mi"), "beyond": pin("db@a", memory="256Mi")}
    follow(seen["beyond"])
    seen |= {"moved": pin("db@a", memory="256Mi"), "problems": host.list_problems()}
    remove("db@a")
    return seen | {"unpinned": slices_of("db@a")}


def not_loaded():
    """The pin's own reload loads the setting."""
    add_service("late@.service")
    systemctl("start", "late@a")
    (UNITS / "system-late.slice").write_text("[Slice]\nTasksMax=9\n")
    seen = pin_with_hint("late@a")
    remove("late@a")
    return seen


def until_reboot():
    set_property("--runtime", "system-plain.slice", "TasksMax=77")
    (problem,) = host.list_problems()
    follow(problem)
    return {"problems": host.list_problems(), "tasks": value(slices_of("plain@a")[0], "TasksMax")}


def rebooted():
    host.until(host.status, "the agent")
    own, root = slices_of("worker@a")
    seen = {"problems": host.list_problems(), "copy": show(own, SHOWN), "denied": value(root, "IPAddressDeny")}
    return seen | {"tasks": value(slices_of("plain@a")[0], "TasksMax")}


BOOTS = (
    (stock, added_later, template, nested, per_connection, for_every_slice, size_limits, not_loaded, until_reboot),
    (rebooted,),
)

"""Hosts in a directory tree, with a fake systemd that knows only pinfold's unit."""

import os
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path

from pinfold.checkpoints.formats.state import encode
from pinfold.tools.installation.host import PACKAGED_UNIT, PLUGIN_UNIT, UNIT, Host, SystemctlError
from tests.harness.states import small_state

SYSTEMD = Path(__file__).resolve().parents[3] / "systemd"
ENABLEMENT = f"/etc/systemd/system/multi-user.target.wants/{UNIT}"
PLUGIN_ENABLEMENT = f"/etc/systemd/system/multi-user.target.wants/{PLUGIN_UNIT}"


@dataclass(frozen=True)
class FakeHost(Host):
    """A booted host.

    unit: the properties of pinfold's unit.
    jobs: the systemctl commands that changed something.
    failing: the commands that fail.
    """

    unit: dict[str, str] = field(default_factory=lambda: {"ActiveState": "inactive"})
    jobs: list[str] = field(default_factory=list)
    failing: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.link("/proc/1/root", str(self.root))
        self.path("/run/systemd/system").mkdir(parents=True)

    def systemctl(self, *arguments: str) -> str:
        verb = arguments[0]
        if verb == "show":
            return self.unit.get(arguments[1].removeprefix("--property="), "") if arguments[-1] == UNIT else ""
        if verb in self.failing:
            raise SystemctlError(f"systemctl {verb}: failed")
        if verb == "preset":
            self.link(ENABLEMENT, PACKAGED_UNIT)
        if verb in ("start", "restart", "stop"):
            self.unit["ActiveState"] = "inactive" if verb == "stop" else "active"
        if verb != "daemon-reload":
            self.jobs.append(f"{verb} the plugin" if arguments[-1] == PLUGIN_UNIT else verb)
        return ""

    def write(self, name: str, text: str = "") -> Path:
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(text)
        return self.path(name)

    def link(self, name: str, target: str) -> None:
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).symlink_to(target)

    def files(self) -> dict[str, str]:
        """Return the content of each file, or the target of each link."""
        paths = (Path(top, name) for top, directories, names in os.walk(self.root) for name in (*directories, *names))
        return {
            f"/{path.relative_to(self.root)}": str(path.readlink()) if path.is_symlink() else path.read_text()
            for path in paths
            if path.is_symlink() or path.is_file()
        }

    def unpack_package(self) -> None:
        self.write(PACKAGED_UNIT, (SYSTEMD / UNIT).read_text())
        self.write("/usr/share/pinfold/config.yaml", (SYSTEMD / "config.yaml").read_text())

    def install_bundle(self, prefix: str = "/opt/pinfold") -> None:
        """Create the files of release/install.sh, and enable and start the unit."""
        shutil.copytree(SYSTEMD, self.path(f"{prefix}/share/pinfold/systemd"))
        shared = [
            f"share/pinfold/systemd/{path.relative_to(SYSTEMD)}" for path in SYSTEMD.rglob("*.*") if path.is_file()
        ]
        for name in ("bin/pinfold", "share/man/man1/pinfold.1"):
            self.write(f"{prefix}/{name}", "0.2.0")
            self.link(f"/usr/local/{name}", f"{prefix}/{name}")
            shared.append(name)
        self.write(f"{prefix}/pyvenv.cfg")
        self.link(f"{prefix}/bin/python3", "/usr/bin/python3")
        self.pip_install(prefix, "pinfold", ["PyYAML>=6.0", 'pytest; extra == "dev"'], shared)
        self.pip_install(prefix, "PyYAML")
        for unit in (UNIT, PLUGIN_UNIT):
            self.write(f"/etc/systemd/system/{unit}", (SYSTEMD / unit).read_text().replace("/opt/pinfold", prefix))
        for name in ("sysusers.d", "tmpfiles.d"):
            self.write(f"/etc/{name}/pinfold.conf", (SYSTEMD / name / "pinfold.conf").read_text())
        self.link(ENABLEMENT, f"/etc/systemd/system/{UNIT}")
        self.unit["ActiveState"] = "active"

    def pip_install(self, prefix: str, name: str, requires=(), shared=()) -> None:
        site, info = f"{prefix}/lib/python3.11/site-packages", f"{name}-1.dist-info"
        self.write(f"{site}/{name}/__init__.py")
        self.write(f"{site}/{name}/__pycache__/__init__.cpython-311.pyc")
        self.write(
            f"{site}/{info}/METADATA", f"Name: {name}\n" + "".join(f"Requires-Dist: {each}\n" for each in requires)
        )
        listed = [f"{name}/__init__.py", f"{info}/METADATA", f"{info}/RECORD", *(f"../../../{each}" for each in shared)]
        self.write(f"{site}/{info}/RECORD", "".join(f"{each},,\n" for each in listed))

    def run_chart_agent(self) -> None:
        self.write("/proc/70/cmdline", "\0".join(("/opt/pinfold/bin/python3", "/opt/pinfold/bin/pinfold", "run")))
        self.write("/proc/70/cgroup", "0::/kubepods.slice/kubepods-burstable.slice/cri-containerd-ab.scope\n")

    def save_kubelet_pods(self) -> None:
        self.write("/var/lib/pinfold/pinfold_state").write_bytes(kubelet_state())


def kubelet_state() -> bytes:
    """Return a state file with pods from a kubelet."""
    state = small_state()
    return encode(replace(state, pods={uid: replace(each, source="kubelet") for uid, each in state.pods.items()}))

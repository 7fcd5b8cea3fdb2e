"""Boots the virtual node in qemu, with KVM or emulation: 2 sockets x 2 cores x 2 threads, 2 NUMA nodes, cgroup v2, systemd."""

import os
import shutil
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.systemd.cache import run

# A guest that finishes no step for this long hangs. The longest command of a step times out after 900 s. A whole boot has no
# limit here, because it takes three times as long on a slow machine that also runs the cluster.
STEP_SECONDS = 1500.0
JOB_DISK = "1500M"
# Without this CPU model threads do not show as siblings.
CPU = "max,vendor=GenuineIntel,family=6,model=85,stepping=7"
CPU += ",-erms,-fsrm,-la57,-smap,-smep,-pku,-avx,-avx2"  # slower in emulation than what the guest does without them
# One host thread for all CPUs: with a thread each, on a small or busy host, CPUs spin on locks whose holders are not scheduled.
EMULATION = ("-accel", "tcg,thread=single", "-cpu", CPU)
KVM = ("-accel", "kvm", "-cpu", "host,topoext=on")  # an AMD guest needs topoext to see its SMT siblings
# Other backends, such as kvm_pvm, also provide /dev/kvm, but need a guest kernel that is built for them.
KVM_BACKENDS = ("kvm_intel", "kvm_amd")
KERNEL_ARGUMENTS = (
    "root=/dev/vda rw console=ttyS0 quiet no_timer_check oops=panic panic=-1",
    "mitigations=off nokaslr norandmaps cryptomgr.notests init_on_alloc=0",  # for speed
    "systemd.setenv=GOMAXPROCS=1 systemd.setenv=GOGC=400 systemd.setenv=GODEBUG=asyncpreemptoff=1",  # see guest.QUIET_GO
)
# A nice value counts only within a session (autogroup). This applies it against other sessions and the cluster's cgroups too.
OWN_SCHEDULER_GROUP = ("setsid", "sh", "-c", 'nice 2> /dev/null > /proc/self/autogroup; exec "$@"', "sh")
NUMA = [
    *("-numa", "node,nodeid=0,cpus=0-3,memdev=m0", "-numa", "node,nodeid=1,cpus=4-7,memdev=m1"),
    *("-numa", "dist,src=0,dst=1,val=21"),
]


@dataclass(frozen=True)
class Hardware:
    """What a scenario may choose about its machine."""

    node_gib: int = 1  # the memory of each NUMA node
    step_seconds: float = STEP_SECONDS
    program: str = "qemu-system-x86_64"
    options: tuple[str, ...] = ()

    def list_arguments(self) -> list[str]:
        arguments = [self.program, *accelerator(), *self.options, "-machine", "q35", "-m", f"{2 * self.node_gib}G"]
        for node in range(2):
            arguments += ["-object", f"memory-backend-ram,id=m{node},size={self.node_gib}G"]
        return arguments


def accelerator(root: Path = Path("/")) -> tuple[str, ...]:
    """Return qemu's options for KVM if this user can run an ordinary x86 guest with it, and those for emulation otherwise."""
    has_backend = any((root / "sys/module" / name).is_dir() for name in KVM_BACKENDS)
    if not has_backend or os.environ.get("PINFOLD_TEST_EMULATE"):
        return EMULATION
    try:
        (root / "dev/kvm").open("rb+").close()
    except OSError:
        return EMULATION
    return KVM


class EmulatorCrashError(Exception):
    """qemu aborted or the guest's kernel panicked."""


class Machine:
    """A virtual node that boots the result of `base_image`, and keeps its disks and console output in a directory."""

    def __init__(self, image: Path, job: Path, directory: Path, hardware: Hardware) -> None:
        self._hardware = hardware
        self._image = image
        self._directory = directory
        self._root, self._job = directory / "root.qcow2", directory / "job.img"
        backing = ["-b", str(image / "disk.qcow2"), "-F", "qcow2"]
        run(["qemu-img", "create", "-q", "-f", "qcow2", *backing, str(self._root)])
        # without a journal, so that `out` can read what the guest has synced
        run(["mke2fs", "-q", "-t", "ext4", "-O", "^has_journal", "-L", "job", "-d", str(job), str(self._job), JOB_DISK])

    def boot(self, arguments: str = "") -> None:
        """Run the virtual machine with these additional kernel arguments until it powers off.

        MSI-X is disabled (`vectors=0`), because it crashes qemu in one of ten boots.

        Raises EmulatorCrashError.
        """
        console = self._directory / "console.log"
        drives = [
            option
            for name, disk, kind in (("root", self._root, "qcow2"), ("job", self._job, "raw"))
            for option in (
                *("-drive", f"file={disk},if=none,id={name},format={kind},cache=unsafe"),
                *("-device", f"virtio-blk-pci,drive={name},vectors=0"),
            )
        ]
        command = [
            *("setpriv", "--pdeathsig=KILL"),  # qemu ends with the test process, however that ends
            *OWN_SCHEDULER_GROUP,
            *self._hardware.list_arguments(),
            *("-smp", "8,sockets=2,cores=2,threads=2", *NUMA, *drives, "-nodefaults", "-no-user-config"),
            *("-device", "virtio-rng-pci,vectors=0"),  # a device with an IRQ that a scenario may remove and add
            *("-display", "none", "-no-reboot", "-serial", f"file:{console}"),
            *("-kernel", str(self._image / "vmlinuz"), "-initrd", str(self._image / "initrd")),
            *("-append", " ".join((*KERNEL_ARGUMENTS, arguments))),
        ]
        console.write_text("")
        status, errors = run_while_it_progresses(command, console, self._hardware.step_seconds)
        if status < 0 or b"Kernel panic" in console.read_bytes():
            raise EmulatorCrashError(f"{errors}\n{_tail(console)}")
        assert status == 0, f"{errors}\n{_tail(console)}"

    def out(self) -> Path:
        """Return a directory with the files that the guest wrote to /job/out."""
        found = self._directory / "out"
        shutil.rmtree(found, ignore_errors=True)
        run(["debugfs", "-R", f"rdump /out {self._directory}", str(self._job)])
        return found


def run_while_it_progresses(command: list[str], console: Path, seconds: float) -> tuple[int, str]:
    """Return the command's exit status and its errors. Kill it and fail if the console does not grow for this long."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        try:
            while True:
                with suppress(subprocess.TimeoutExpired):
                    errors = process.communicate(timeout=seconds / 20)[1]
                    return process.returncode, errors
                silence = time.time() - console.stat().st_mtime
                assert silence < seconds, f"the guest has finished no step for {seconds} s\n{_tail(console)}"
        finally:
            process.kill()


def _tail(console: Path) -> str:
    return console.read_text(errors="replace")[-6000:]

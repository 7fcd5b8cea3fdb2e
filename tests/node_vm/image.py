"""The virtual node's root disk: Debian with systemd, container engines, servers and a kernel, cached outside the repository.

Units in it mount the second disk, run its `run.sh` and power off, so the node needs no network. The disk is built without
loop devices (mmdebstrap(1), mke2fs -d).
"""

import shlex
import shutil
from pathlib import Path

from tests.e2e.packages import KERNEL, PLATFORM
from tests.systemd.cache import MMDEBSTRAP, OPTIONS, SUITE, kept, packaged_python, run

PACKAGES = (
    *("systemd", "systemd-sysv", "udev", "dbus", "kmod", KERNEL, "initramfs-tools"),
    *("python3", "procps", "util-linux", "numactl", "runc", "crun"),
    *("irqbalance", "redis-server", "haproxy", "nginx", "podman", "docker.io", "busybox-static"),
    *(() if SUITE == "bookworm" else ("docker-cli",)),  # part of docker.io in Debian 12
)
# A scenario enables the services that it needs.
_DISABLED = (
    "irqbalance redis-server haproxy nginx containerd docker.service docker.socket "
    "podman.service podman.socket podman-restart podman-auto-update.service"
)
DISK = "6G"
# Early, so that pinfold's unit can start at boot. The path is that of the install guide.
_MOUNT_UNIT = """\
[Unit]
Description=The second disk
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'mount /dev/vdb /job && mount --bind /job/site /opt/pinfold/site'
[Install]
WantedBy=sysinit.target
"""
_UNIT = """\
[Unit]
Description=The job on the second disk
After=multi-user.target
[Service]
Type=oneshot
ExecStart=/bin/sh -c '/bin/sh /job/run.sh > /job/out/log 2>&1'
ExecStopPost=/bin/sh -c 'sync; poweroff -f'
TimeoutStartSec=infinity
[Install]
WantedBy=default.target
"""


def _write(hook: str, path: str, text: str) -> str:
    return f'--{hook}-hook=mkdir -p "$1{Path(path).parent}" && printf %s {shlex.quote(text)} > "$1{path}"'


_SETUP = (
    "--dpkgopt=force-unsafe-io",
    # Before the kernel is installed, so that the initrd is built once, and small.
    _write("setup", "/etc/initramfs-tools/conf.d/modules", "MODULES=list\n"),
    _write("setup", "/usr/share/initramfs-tools/modules.d/disks", "virtio_pci\nvirtio_blk\next4\n"),
    _write("customize", "/etc/systemd/system/job.service", _UNIT),
    _write("customize", "/etc/systemd/system/job-disk.service", _MOUNT_UNIT),
    _write("customize", "/etc/hosts", "127.0.0.1 localhost node\n"),
    _write("customize", "/etc/hostname", "node\n"),
    _write("customize", "/etc/resolv.conf", ""),
    '--customize-hook=mkdir -p "$1"/job "$1"/opt/pinfold/site',
    '--customize-hook=chroot "$1" systemctl enable job.service job-disk.service',
    # They have nothing to generate here, and would run at every daemon-reload.
    '--customize-hook=rm "$1"/lib/systemd/system-generators/*',
    f'--customize-hook=chroot "$1" systemctl disable {_DISABLED}',
    '--customize-hook=rm -f "$1"/etc/cni/net.d/*',
    '--customize-hook=chroot "$1" systemctl mask timers.target getty.target e2scrub_reap.service systemd-udev-trigger.service',
)


def _list_python_hooks() -> list[str]:
    """Return the hooks that make the Debian package's interpreter the `python3` on PATH. Debian's stays in /usr/bin."""
    return [
        f'--customize-hook=cp -a {shlex.quote(str(packaged_python()))} "$1"/usr/local/lib/python',
        '--customize-hook=ln -s /usr/local/lib/python/bin/python3 "$1"/usr/local/bin',
    ]


def _list_kernel_hooks(unpacked: Path) -> list[str]:
    """Return the hooks that install the unpacked kernel of another suite, whose dependencies this suite may lack."""
    (modules,) = unpacked.glob("**/lib/modules/*")
    (image,) = [path for path in unpacked.rglob("vmlinuz*") if not path.is_symlink()]
    version = modules.name
    commands = (
        f'mkdir -p "$1"/usr/lib/modules && cp -a {shlex.quote(str(modules))} "$1"/usr/lib/modules',
        f'cp {shlex.quote(str(image))} "$1"/boot/vmlinuz',
        f'echo CONFIG_RD_GZIP=y > "$1"/boot/config-{version}',
        f'chroot "$1" sh -c "depmod {version} && mkinitramfs -c gzip -o /boot/initrd {version}"',
    )
    return [f"--customize-hook={command}" for command in commands]


def base_image() -> Path:
    """Return the cached directory with disk.qcow2, vmlinuz and initrd. Callers must not modify it."""
    packages = list(PACKAGES)
    hooks = [*_SETUP, *_list_python_hooks()]
    if PLATFORM.linux is not None:
        packages.remove(KERNEL)
        hooks += _list_kernel_hooks(PLATFORM.linux.install())
    recipe = (*OPTIONS, f"--include={','.join(packages)}", *hooks, SUITE)

    def build(directory: Path) -> None:
        directory.mkdir()
        root, disk = directory / "root", directory / "disk.raw"
        run([*MMDEBSTRAP, *recipe, str(root)])
        for name in ("vmlinuz", "initrd"):
            (installed,) = (root / "boot").glob(f"{name}*")
            installed.rename(directory / name)
        run(["mke2fs", "-q", "-t", "ext4", "-L", "root", "-d", str(root), str(disk), DISK])
        run(["qemu-img", "convert", "-O", "qcow2", str(disk), str(directory / "disk.qcow2")])
        disk.unlink()
        shutil.rmtree(root)

    return kept("vm", (*recipe, DISK), build)

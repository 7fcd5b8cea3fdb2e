"""An OCI prestart hook that lets its container open any device without telling systemd, as GPU hooks do for one device.

It detaches the device filters of the container's cgroup. x86-64 and cgroup v2 only.
"""

import ctypes
import json
import os
import sys

_SYS_BPF, _CGROUP_DEVICE = 321, 6
_PROG_DETACH, _PROG_GET_FD_BY_ID, _PROG_QUERY = 9, 13, 16


def _bpf(command: int, *words: int) -> int:
    """Call bpf(2) with an attribute that consists of these 32-bit words."""
    attribute = (ctypes.c_uint32 * 32)(*words)
    result = ctypes.CDLL(None, use_errno=True).syscall(_SYS_BPF, command, attribute, ctypes.sizeof(attribute))
    assert result >= 0, os.strerror(ctypes.get_errno())
    return result


def grant_devices(directory: str) -> None:
    cgroup, filters = os.open(directory, os.O_RDONLY), (ctypes.c_uint32 * 64)()
    high, low = divmod(ctypes.addressof(filters), 1 << 32)
    _bpf(_PROG_QUERY, cgroup, _CGROUP_DEVICE, 0, 0, low, high, len(filters))
    for program in [_bpf(_PROG_GET_FD_BY_ID, each) for each in filters if each]:
        _bpf(_PROG_DETACH, cgroup, program, _CGROUP_DEVICE)
        os.close(program)
    os.close(cgroup)


if __name__ == "__main__":
    with open(f"/proc/{json.load(sys.stdin)['pid']}/cgroup") as file:  # noqa: PTH123 - pathlib is slow to import
        grant_devices("/sys/fs/cgroup" + file.read().strip().split(":", 2)[2])

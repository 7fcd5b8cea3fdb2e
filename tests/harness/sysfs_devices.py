"""Adds devices to a generated sysfs tree."""

from pathlib import Path


def add_devices(root: Path) -> None:
    devices = root / "sys/devices"

    def link(path: Path, target: Path) -> Path:
        target.mkdir(parents=True, exist_ok=True)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(target)
        return target

    def pci(address: str, node: int, kind: str = "0x020000") -> Path:
        own = link(root / "sys/bus/pci/devices" / address, devices / "pci0000:00" / address)
        (own / "numa_node").write_text(f"{node}\n")
        (own / "class").write_text(f"{kind}\n")
        return own

    def named_as(kind: str, own: Path) -> Path:
        (link(root / "sys/class" / kind / own.name, own) / "uevent").touch()
        return own

    eth0, eth1 = (named_as("net", pci(f"0000:0{node + 1}:00.0", node) / f"net/eth{node}") for node in (0, 1))
    named_as("net", pci("0000:03:00.0", -1) / "virtio0/net/ens3")
    named_as("net", devices / "virtual/net/lo")
    link(named_as("net", devices / "virtual/net/eth1.5") / "lower_eth1", eth1)
    bond = named_as("net", devices / "virtual/net/bond0")
    for each in (eth0, eth1):
        link(bond / f"lower_{each.name}", each)
        link(each / "upper_bond0", bond)
    pci("0000:3b:00.0", 1, "0x030200")
    drive = named_as("block", pci("0000:04:00.0", 1, "0x010802") / "nvme/nvme0/nvme0n1")
    (partition := named_as("block", drive / "nvme0n1p1")).joinpath("partition").write_text("1\n")
    link(named_as("block", devices / "virtual/block/dm-0") / "slaves/nvme0n1p1", partition)
    shared = named_as("block", devices / "virtual/nvme-subsystem/nvme-subsys1/nvme1n1")
    link(shared.parent / "nvme1", pci("0000:05:00.0", 0, "0x010802") / "nvme/nvme1")

"""An administrator who follows a hint about the kubelet's settings word for word, on the layout of each distribution."""

import json
import re
import shutil
from pathlib import Path

import yaml

from tests.config.kubelet.layouts import Host, document
from tests.topology.sysfs.sysfs_tree import regular, write_tree

KUBEADM, EKS, K0S = (
    "/var/lib/kubelet/config.yaml",
    "/etc/kubernetes/kubelet/config.json",
    "/run/k0s/kubelet/config.yaml",
)
TALOS, MICROK8S = "/etc/kubernetes/kubelet.yaml", "/var/snap/microk8s/current/args/kubelet"
FOUR_CORES = regular(nodes=2, cores=2, threads=2, near_siblings=False)  # each has the CPUs N and N + 4
LAYOUTS = ("kubeadm", "EKS", "Talos", "AKS", "k3s", "RKE2", "k0s", "MicroK8s")
FLAGS = {
    "kubeReserved": "kube-reserved",
    "systemReserved": "system-reserved",
    "reservedSystemCPUs": "reserved-cpus",
    "kubeReservedCgroup": "kube-reserved-cgroup",
    "systemReservedCgroup": "system-reserved-cgroup",
    "topologyManagerPolicy": "topology-manager-policy",
    "topologyManagerScope": "topology-manager-scope",
}
_OWN_LIST = re.compile(
    r'set reservedSystemCPUs: "(\S+)" in pinfold\'s configuration'
    r'|set the chart value config\.reservedSystemCPUs to "(\S+)" in a values file'
)
_FLAG_PLACES = {
    "k3s": "kubelet-arg of k3s",
    "RKE2": "kubelet-arg of RKE2",
    "k0s": "--kubelet-extra-args",
    "MicroK8s": MICROK8S,
}
_FILES = {"kubeadm": KUBEADM, "EKS": EKS, "Talos": TALOS, "k0s": K0S}
_DROP_INS = {
    "EKS": f"{EKS}.d",
    "k3s": "/var/lib/rancher/k3s/agent/etc/kubelet.conf.d",
    "RKE2": "/var/lib/rancher/rke2/agent/etc/kubelet.conf.d",
}


class Node:
    """A node with a kubelet.

    layers: the settings in the kubelet's file, in a drop-in and in its flags, as far as the layout has these.
    machine: a `TreeMachine`, or a directory of fixtures/sysfs.
    """

    def __init__(self, folder, layout, layers, machine=FOUR_CORES):
        self.host, self.restarts = Host(folder), 0
        shutil.rmtree(self.host.root / "sys")
        if isinstance(machine, Path):
            (self.host.root / "sys").symlink_to(machine / "sys")
        else:
            write_tree(self.host.root, machine)
        self.configure(layout, layers)

    def configure(self, layout, layers):
        for name in ("etc", "run", "var/lib/rancher", "var/snap"):
            shutil.rmtree(self.host.root / name, ignore_errors=True)
        self.layout, self.files, self.flags = layout, {}, []
        in_file, in_drop_in, as_flags = layers
        if layout in _FILES:
            self.files[_FILES[layout]] = dict(in_file)
        if layout in _DROP_INS:
            self.files[f"{_DROP_INS[layout]}/40-site.conf"] = dict(in_drop_in)
        for key, value in as_flags.items():
            text = ",".join(f"{name}={amount}" for name, amount in value.items()) if isinstance(value, dict) else value
            self.flags.append(f"--{FLAGS[key]}={text}")
        self.restart()

    def restart(self):
        host, layout = self.host, self.layout
        for path, settings in self.files.items():
            host.put(path, document(settings))
        if layout == "k3s":
            host.put("/etc/rancher/k3s/config.yaml", json.dumps({"kubelet-arg": [flag[2:] for flag in self.flags]}))
            host.unit("k3s", "/usr/local/bin/k3s server")
            host.run("k3s-server", "/usr/local/bin/k3s server")
        elif layout == "MicroK8s":
            host.put(MICROK8S, "\n".join(["--v=2", *self.flags]))
            host.run("kubelite", "kubelite")
        else:
            host.run("kubelet", "kubelet", *self.list_arguments())
        host.state.unlink()

    def list_arguments(self, root=""):
        """Return the kubelet's arguments. root: a prefix for its paths."""
        paths = {"config": _FILES.get(self.layout), "config-dir": _DROP_INS.get(self.layout)}
        return [*(f"--{name}={root}{path}" for name, path in paths.items() if path), *self.flags]

    def follow(self, hint):
        """Make each change that the hint names, in the place that it names, and restart the kubelet."""
        if own := _OWN_LIST.search(hint):
            self.host.config["reservedSystemCPUs"] = own[1] or own[2]
            hint = hint[own.end() :]
        elif own := re.search(r"set the chart value config\.kubeReserved\.cpu=(\w+)", hint):
            self.host.config["kubeReserved"] = {"cpu": own[1]}
            hint = hint[own.end() :]
        if not (found := re.search(r"set (.*), then restart (the kubelet|\w+)", hint)):
            assert own, f"cannot follow: {hint}"
            return
        assert found[2] == (self.layout if self.layout in _FLAG_PLACES else "the kubelet")
        for change in re.split(r", and (?!in )", found[1]):
            settings, _, place = change.partition(" in ")
            for setting in settings.split(" and "):
                self._change(setting, place)
        self.restarts += 1
        self.restart()

    def _change(self, setting, place):
        if _FLAG_PLACES.get(self.layout, "the kubelet's flags") in place:
            flag = f"--{json.loads(setting)}" if "kubelet-arg" in place else setting
            name = flag.partition("=")[0]
            self.flags = [*(each for each in self.flags if not each.startswith(f"{name}=")), flag]
            return
        assert self.layout not in _FLAG_PLACES, f"{self.layout} replaces {place}"
        assert "in any settings that generate that file" in place
        path = re.search(r"/[^ ,]+", place)[0]
        self.files[path].update(json.loads(f"{{{setting}}}") if ".json" in path else yaml.safe_load(setting))

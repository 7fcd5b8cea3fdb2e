"""The file layouts of Kubernetes distributions. Each has a running kubelet with the same settings, and its state file."""

import json
import shutil
from pathlib import Path

from tests.topology.sysfs.sysfs_tree import regular, write_tree

SETTINGS = {
    "cpuManagerPolicy": "static",
    "reservedSystemCPUs": "0,4",
    "topologyManagerPolicy": "single-numa-node",
    "cpuManagerPolicyOptions": {"align-by-socket": "false"},
    "featureGates": {"CPUManagerPolicyAlphaOptions": True},
    "cpuCFSQuota": False,
    "maxPods": 250,
}
FLAGS = [
    "--cpu-manager-policy=static",
    "--reserved-cpus=0,4",
    "--topology-manager-policy=single-numa-node",
    "--cpu-manager-policy-options=align-by-socket=false",
    "--feature-gates=CPUManagerPolicyAlphaOptions=true",
    "--cpu-cfs-quota=false",
    "--max-pods=250",
]
BARE = [each.removeprefix("--") for each in FLAGS]
STATE = '{"policyName":"static","defaultCpuSet":"0-7","checksum":14413152}'


def document(settings):
    return json.dumps({"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", **settings})


class Host:
    """A node whose whole file system is `root`."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.root = folder, write_tree(folder / "host", regular(nodes=2))
        (self.root / "var/lib/kubelet/device-plugins").mkdir(parents=True)  # every kubelet creates it
        self.config = {
            "node": {"root": str(self.root)},
            "sources": {"manifests": None, "pods": {"socket": str(folder / "pods.sock")}},
            "enforcement": {"cgroupRoot": str(folder / "cgroup")},
            "state": {"directory": str(folder / "state")},
            "control": {"socket": str(folder / "control.sock")},
        }

    def put(self, path, text):
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def unit(self, name, command, more="", folder="/etc/systemd/system"):
        self.put(f"{folder}/{name}.service", f"[Service]\n{more}\nExecStart={command}\n")

    def run(self, name, *words, directory="/var/lib/kubelet", pids="700"):
        """Simulate the process that contains the kubelet.

        pids: its PID in each PID namespace.
        """
        for file, text in {"comm": f"{name}\n", "cmdline": "\0".join(words), "status": f"NSpid:\t{pids}\n"}.items():
            self.put(f"/proc/700/{file}", text)
        self.state = self.put(f"{directory}/cpu_manager_state", STATE)

    def stop(self):
        shutil.rmtree(self.root / "proc/700")

    def file(self):
        (self.folder / "config.yaml").write_text(json.dumps(self.config))
        return self.folder / "config.yaml"


def _install_plain_kubelet(host, config, *flags, command=None, more=""):
    host.put(config, document({} if flags else SETTINGS))
    words = ["/usr/bin/kubelet", "--config", config, *flags]
    host.unit("kubelet", command or " ".join(words), more)
    host.run("kubelet", *words)


def kubeadm(host):
    host.put("/etc/default/kubelet", f'KUBELET_EXTRA_ARGS="{" ".join(FLAGS)}"\n')
    command = "/usr/bin/kubelet --config=/var/lib/kubelet/config.yaml $KUBELET_EXTRA_ARGS"
    _install_plain_kubelet(
        host, "/var/lib/kubelet/config.yaml", *FLAGS, command=command, more="EnvironmentFile=-/etc/default/kubelet"
    )


def eks(host):
    config = "/etc/kubernetes/kubelet/config.json"
    host.put(f"{config}.d/40-nodeadm.conf", document(SETTINGS))
    host.put("/etc/eks/kubelet/environment", f"NODEADM_KUBELET_ARGS=--config={config} --config-dir={config}.d")
    more = "EnvironmentFile=/etc/eks/kubelet/environment"
    _install_plain_kubelet(
        host, config, f"--config-dir={config}.d", command="/usr/bin/kubelet $NODEADM_KUBELET_ARGS", more=more
    )


def gke(host):
    host.put("/etc/default/kubelet", 'KUBELET_OPTS="--v=2 --config /home/kubernetes/kubelet-config.yaml"\n')
    command, more = "/home/kubernetes/bin/kubelet $KUBELET_OPTS", "EnvironmentFile=/etc/default/kubelet"
    _install_plain_kubelet(host, "/home/kubernetes/kubelet-config.yaml", command=command, more=more)


def aks(host):
    host.put("/etc/default/kubelet", f"KUBELET_FLAGS={' '.join(FLAGS)}\nKUBELET_NODE_LABELS=a=b\n")
    command = '/usr/local/bin/kubelet \\\n  --node-labels="${KUBELET_NODE_LABELS}" \\\n  $KUBELET_FLAGS'
    host.unit("kubelet", command, "EnvironmentFile=/etc/default/kubelet")
    host.run("kubelet", "/usr/local/bin/kubelet", *FLAGS)


def bottlerocket(host):
    config = "/etc/kubernetes/kubelet/config"
    _install_plain_kubelet(host, config, command="/usr/bin/false")
    command = f'/usr/bin/kubelet \\\n  --config {config} \\\n  --node-labels "" \\\n  --root-dir /var/lib/kubelet'
    host.put("/etc/systemd/system/kubelet.service.d/exec-start.conf", f"[Service]\nExecStart=\nExecStart={command}\n")


def _k3s(host, arguments="", data="/var/lib/rancher/k3s", unit="k3s", more=""):
    host.put(
        f"{data}/agent/etc/kubelet.conf.d/00-k3s-defaults.conf", document({"evictionHard": {"nodefs.available": "5%"}})
    )
    host.put("/run/k3s/containerd/containerd.sock", "")
    host.unit(unit, f"/usr/local/bin/k3s \\\n  server \\\n  {arguments} \\\n", more)
    host.run("k3s-server", "/usr/local/bin/k3s server")


def k3s_config(host):
    host.put("/etc/rancher/k3s/config.yaml", json.dumps({"kubelet-arg": ["reserved-cpus=7", "kube-reserved=cpu=3"]}))
    host.put("/etc/rancher/k3s/config.yaml.d/10.yaml", json.dumps({"kubelet-arg": BARE[:-1]}))
    host.put("/etc/rancher/k3s/config.yaml.d/20.YML", json.dumps({"kubelet-arg+": FLAGS[-1]}))
    _k3s(host)


def k3s_unit(host):
    _k3s(host, " \\\n".join(f"'--kubelet-arg' '{each}'" for each in BARE), unit="k3s-edge")


def k3s_drop_in(host):
    host.put("/etc/k3s.yaml", "data-dir: /data/k3s\n")
    host.put("/data/k3s/agent/etc/kubelet.conf.d/50-cpus.conf", document(SETTINGS))
    _k3s(host, data="/data/k3s", more="Environment=K3S_CONFIG_FILE=/etc/k3s.yaml")


def k3s_copied_file(host):
    host.put("/etc/kubelet.yaml", document(SETTINGS))
    host.put(
        "/var/lib/rancher/k3s/agent/etc/kubelet.conf.d/10-cli-config.conf", document({"topologyManagerScope": "pod"})
    )
    _k3s(host, "--kubelet-arg=config=/etc/kubelet.yaml")


def rke2(host):
    drop_ins = "/var/lib/rancher/rke2/agent/etc/kubelet.conf.d"
    host.put(f"{drop_ins}/00-rke2-defaults.conf", document({}))
    host.put("/etc/rke2.yaml", json.dumps({"kubelet-arg": BARE}))
    host.put("/etc/default/rke2-agent", "RKE2_CONFIG_FILE=/etc/rke2.yaml\n")
    for role in ("server", "agent"):  # both are installed, one is enabled
        more, folder = "EnvironmentFile=-/etc/default/%N", "/usr/local/lib/systemd/system"
        host.unit(f"rke2-{role}", f"/usr/local/bin/rke2 {role}", more, folder)
    host.put("/etc/systemd/system/multi-user.target.wants/rke2-agent.service", "")
    host.run("kubelet", "kubelet", f"--config-dir={drop_ins}", *FLAGS)


def k0s(host):
    host.put("/run/k0s/kubelet/config.yaml", document(SETTINGS))
    host.unit("k0sworker", "/usr/local/bin/k0s worker --profile=pinned")
    words = ("--root-dir=/var/lib/k0s/kubelet", "--config=/run/k0s/kubelet/config.yaml")
    host.run("kubelet", "/var/lib/k0s/bin/kubelet", *words, directory="/var/lib/k0s/kubelet")


def k0s_before_1_32(host):
    host.put("/data/kubelet-config.yaml", document({}))
    extra = r"\x20".join(FLAGS)
    host.unit(
        "k0scontroller", f"/usr/local/bin/k0s controller --single=true --data-dir=/data --kubelet-extra-args={extra}"
    )
    host.run(
        "kubelet",
        "kubelet",
        "--root-dir=/data/kubelet",
        "--config=/data/kubelet-config.yaml",
        *FLAGS,
        directory="/data/kubelet",
    )


def microk8s(host):
    lines = [
        "# --reserved-cpus=7",
        "--root-dir=${SNAP_COMMON}/var/lib/kubelet",
        '--eviction-hard="memory.available<100Mi"',
    ]
    host.put("/var/snap/microk8s/8000/args/kubelet", "\n".join([*lines, *FLAGS]).replace("--max-pods=", "--max-pods "))
    (host.root / "var/snap/microk8s/current").symlink_to("8000")
    host.unit("snap.microk8s.daemon-kubelite", "/usr/bin/snap run microk8s.daemon-kubelite")
    words = ("/snap/microk8s/8000/kubelite", "--kubelet-args-file=/var/snap/microk8s/8000/args/kubelet")
    host.run("kubelite", *words, directory="/var/snap/microk8s/common/var/lib/kubelet")


# --- layouts in which no file shows how the kubelet is started ---


def talos(host):
    host.put("/etc/kubernetes/kubelet.yaml", document(SETTINGS))
    host.run("kubelet", "/usr/local/bin/kubelet", "--config=/etc/kubernetes/kubelet.yaml")


def wrapper_script(host):
    host.put("/var/lib/kubelet/config.yaml", document({}))
    host.unit("kubelet", "/opt/bin/start-kubelet.sh")
    host.run("kubelet", "kubelet", *FLAGS)


WITH_UNIT = (kubeadm, eks, gke, aks, bottlerocket, k3s_config, k3s_unit, k3s_drop_in, k3s_copied_file, rke2)
WITH_UNIT += (k0s, k0s_before_1_32, microk8s)
WITHOUT_UNIT = (talos, wrapper_script)

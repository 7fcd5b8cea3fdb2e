"""The kubelet's default paths and systemd units in each Kubernetes distribution.

The `source` field of each distribution names the upstream code that its values were checked against. See also
docs/reference/compatibility.md.

These defaults are assumed: GKE's directories, the data directory of k3s, RKE2's file names and the snap's directories. The source
for Talos is from 2022. The layouts are tested on a directory tree, except OpenShift's.
"""

from dataclasses import dataclass
from enum import Enum, auto

DEFAULT_ROOT = "/var/lib/kubelet"
_CONTAINERD = "/run/containerd/containerd.sock"
_RANCHER_CONTAINERD = "/run/k3s/containerd/containerd.sock"


class KubeletLaunchMethod(Enum):
    """The mechanism that passes command-line flags to the kubelet."""

    DIRECT = auto()  # the flags are on the kubelet's own command line
    RANCHER = auto()  # k3s or RKE2: `kubelet-arg` in their configuration and command line
    K0S = auto()  # k0s: `--kubelet-extra-args`, and a generated file
    KUBELITE = auto()  # MicroK8s: a file of arguments


@dataclass(frozen=True, slots=True, kw_only=True)
class KubernetesDistribution:
    """The kubelet defaults of one Kubernetes distribution. Its paths are host paths, which kubelet flags can override."""

    name: str
    source: str
    launcher: KubeletLaunchMethod = KubeletLaunchMethod.DIRECT
    processes: tuple[str, ...] = ()  # process names (`comm`) of programs that embed a kubelet
    units: tuple[str, ...] = ("kubelet.service",)  # glob patterns
    config: str = ""  # the path of the kubelet's --config file
    # whether the config file is regenerated at each start, and may therefore be outdated while the kubelet is stopped
    generated: bool = False
    data: str = ""  # the distribution's data directory
    runtime: str = _CONTAINERD


DISTRIBUTIONS = (
    KubernetesDistribution(
        name="kubeadm or kind",
        source="kubernetes/release, cmd/krel/templates/latest/kubeadm; kubernetes-sigs/kind, images/base/files",
        config=f"{DEFAULT_ROOT}/config.yaml",
    ),
    KubernetesDistribution(
        name="EKS",
        source="awslabs/amazon-eks-ami, nodeadm/internal/kubelet",
        config="/etc/kubernetes/kubelet/config.json",
    ),
    KubernetesDistribution(
        name="EKS on Amazon Linux 2",
        source="awslabs/amazon-eks-ami, templates/al2/runtime",
        config="/etc/kubernetes/kubelet/kubelet-config.json",
    ),
    KubernetesDistribution(
        name="GKE",
        source="kubernetes/kubernetes, cluster/gce/gci/configure-helper.sh",
        config="/home/kubernetes/kubelet-config.yaml",
    ),
    KubernetesDistribution(
        name="AKS",
        source="Azure/AgentBaker, parts/linux/cloud-init/artifacts",
        config="/etc/default/kubeletconfig.json",
    ),
    KubernetesDistribution(
        name="Bottlerocket",
        source="bottlerocket-os/bottlerocket-core-kit, packages/kubernetes-1.31",
        config="/etc/kubernetes/kubelet/config",
    ),
    KubernetesDistribution(
        name="Talos",
        source="siderolabs/talos, internal/app/machined/pkg/system/services/kubelet.go",
        units=(),
        config="/etc/kubernetes/kubelet.yaml",
        generated=True,
    ),
    KubernetesDistribution(
        name="k3s",
        source="k3s-io/k3s, pkg/configfilearg and pkg/daemons/agent",
        launcher=KubeletLaunchMethod.RANCHER,
        processes=("k3s-server", "k3s-agent"),
        units=("k3s*.service",),
        data="/var/lib/rancher/k3s",
        runtime=_RANCHER_CONTAINERD,
    ),
    KubernetesDistribution(
        name="RKE2",
        source="rancher/rke2, pkg/executor/staticpod and bundle/lib/systemd/system",
        launcher=KubeletLaunchMethod.RANCHER,
        units=("rke2-server.service", "rke2-agent.service"),
        data="/var/lib/rancher/rke2",
        runtime=_RANCHER_CONTAINERD,
    ),
    KubernetesDistribution(
        name="k0s",
        source="k0sproject/k0s, pkg/component/worker/kubelet.go and pkg/config/cfgvars.go",
        launcher=KubeletLaunchMethod.K0S,
        units=("k0sworker.service", "k0scontroller.service"),
        config="/run/k0s/kubelet/config.yaml",
        generated=True,
        data="/var/lib/k0s",
        runtime="/run/k0s/containerd.sock",
    ),
    KubernetesDistribution(
        name="MicroK8s",
        source="canonical/microk8s, microk8s-resources and the Kubelite patch",
        launcher=KubeletLaunchMethod.KUBELITE,
        processes=("kubelite",),
        units=("snap.microk8s.daemon-kubelite.service",),
        data="/var/snap/microk8s",
        runtime="/var/snap/microk8s/common/run/containerd.sock",
    ),
)

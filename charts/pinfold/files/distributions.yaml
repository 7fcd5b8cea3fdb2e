# The presets of the value `distribution`. Each overrides `containerd`.
containerd:
  runtimeSocket: /run/containerd/containerd.sock
  nriSocket: /var/run/nri/nri.sock
  kubeletRoot: /var/lib/kubelet
  state: /var/lib/pinfold
crio:
  runtimeSocket: /run/crio/crio.sock
k3s:
  runtimeSocket: /run/k3s/containerd/containerd.sock
rke2:
  runtimeSocket: /run/k3s/containerd/containerd.sock
k0s:
  runtimeSocket: /run/k0s/containerd.sock
  kubeletRoot: /var/lib/k0s/kubelet
microk8s:
  runtimeSocket: /var/snap/microk8s/common/run/containerd.sock
  kubeletRoot: /var/snap/microk8s/common/var/lib/kubelet

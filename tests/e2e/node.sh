#!/bin/bash
# A Kubernetes cluster of one to nine nodes for the tests; node.py calls this. Needs root and cgroup v1.
#
#   node.sh NODE up                   start; after `down` this is a reboot: objects, images and /var/lib stay, /run is empty
#   node.sh NODE up --bare            start containerd only; `control-plane` (on node1) and `join` start the rest
#   node.sh NODE run COMMAND...       run on the node, where kubectl and ctr are set up
#   node.sh NODE stop|start PROGRAM   etcd, kube-apiserver, kube-controller-manager, kube-scheduler, kube-proxy, containerd, kubelet
#   node.sh NODE ipv6                 before `join`: make a worker dual-stack, with IPv6 as its primary family
#   node.sh NODE link off|on          disconnect a worker from the network, or connect it again
#   node.sh NODE down                 kill everything on the node at once; for node1, also on the workers
#
#   NODE                         node1 has the control plane, and must be up before the workers node2 to node9
#   CLUSTER_DIR                  data, configuration (written once), log/, and images/*.tar to import; a worker's are in NODE/
#   PATH, CNI_BIN                where the programs and the CNI plugins are
#   FEATURE_GATES                such as DRAConsumableCapacity=true
#
# Each node has its own network, mounts, process ids, host name and cgroup root. So its paths are the usual ones,
# nothing listens on the host, and killing its first process kills all others. There is no cluster DNS.
set -euo pipefail
: "${CLUSTER_DIR:?}" "${CNI_BIN:?}" "${FEATURE_GATES:=}"
self=$0 dir=$CLUSTER_DIR
[[ $self == /* ]] || self=$PWD/$self
[[ $dir == /* ]] || dir=$PWD/$dir
pki=$dir/pki
usage() { sed -n '2,18s/^# \?//p' "$self" >&2; exit 2; }
[[ ${1:-} == node[1-9] ]] || usage
node=$1 number=${1#node}
shift
address=10.200.0.$number port=21443 services=10.96.0.0/24 pods=10.244.$((number - 1)).0/24
address6=fd00:200::$number services6=fd00:96::/112 pods6=fd00:244:$number::/64
if ((number == 1)); then home=$dir; else home=$dir/$node; fi # the node's own files
export CLUSTER_DIR=$dir KUBECONFIG=$dir/super-admin.conf KUBECACHEDIR=$dir/cache

# runc freezes a container while it updates it. If runc is killed then, the container cannot exit.
thaw_and_check_ended() { # pid
    local own
    while read -r own; do
        [ ! -e "$own/freezer.state" ] || find "$own" -name freezer.state -exec sh -c 'echo THAWED | tee "$@"' sh {} +
    done <"$home/cgroups"
    [ ! -e "/proc/$1" ]
}

await() { # what, command...
    local what=$1 end=$((SECONDS + 180))
    shift
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || { echo "timed out: $what; see $home/log" >&2; return 1; }
        sleep 0.3
    done
    echo "${SECONDS} s: $what"
}

first_process() { # [a node's directory]: its id on the host; fails if the node is down
    local pid variable
    { # with builtins only, because every command of the tests calls this
        read -r pid <"${1:-$home}/init.pid" || return
        while read -rd '' variable; do
            [ "$variable" != "FIRST_PROCESS_OF=${1:-$home}" ] || { echo "$pid" && return; }
        done <"/proc/$pid/environ"
    } 2>/dev/null
    return 1
}

save_first_process() { # until the subshell has become unshare, its child is one of the commands that prepare the cgroups
    pgrep -P "$(<"$home/unshare.pid")" >"$home/init.pid" && first_process
}

on_node() { # replaces the shell, so that a timeout kills the command
    local pid
    pid=$(first_process) || { echo "the node is down" >&2; return 1; }
    exec nsenter -t "$pid" -m -n -p -u -C env -C "$PWD" "$@"
}

hierarchies() { # lines of: folder, controllers, the caller's cgroup
    while IFS=: read -r id controllers path; do
        [ "$id" = 0 ] || echo "/sys/fs/cgroup/${controllers#name=} $controllers $path"
    done </proc/self/cgroup
}

configure() {
    cat >"$home/kubeadm.yaml" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.200.0.1, bindPort: $port}
nodeRegistration: {name: $node, criSocket: "unix:///run/containerd/containerd.sock"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short)
certificatesDir: "$pki"
encryptionAlgorithm: ECDSA-P256
networking: {serviceSubnet: $services}
END
    if ((number == 1)); then
        kubeadm init phase certs all --config "$home/kubeadm.yaml"
        kubeadm init phase kubeconfig all --config "$home/kubeadm.yaml" --kubeconfig-dir "$home"
    else
        kubeadm init phase kubeconfig kubelet --config "$home/kubeadm.yaml" --kubeconfig-dir "$home"
    fi
    mkdir -p "$home/cni" /var/lib/kubelet
    cat >"$home/cni/10-pods.conflist" <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
 "ipam": {"type": "host-local", "subnet": "$pods", "dataDir": "/run/cni-ipam", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >"$home/containerd.toml" <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  restrict_oom_score_adj = true
  disable_apparmor = true
  cni = {bin_dir = "$CNI_BIN", conf_dir = "$home/cni"}
[plugins."io.containerd.nri.v1.nri"]
  disable = false
END
    cat >/var/lib/kubelet/config.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: "$pki/ca.crt"}}
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
localStorageCapacityIsolation: false
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
resolvConf: ""
END
}

launch() {
    local flags gates=--feature-gates=$FEATURE_GATES
    case $1 in
    etcd) flags=(--data-dir "$dir/etcd" --unsafe-no-fsync --listen-peer-urls http://127.0.0.1:21380
        --listen-client-urls http://127.0.0.1:21379 --advertise-client-urls http://127.0.0.1:21379) ;;
    kube-apiserver) flags=("$gates" --etcd-servers http://127.0.0.1:21379 --service-cluster-ip-range "$services,$services6"
        --bind-address "$address" --advertise-address "$address" --secure-port "$port" --allow-privileged
        --runtime-config admissionregistration.k8s.io/v1beta1=true
        --authorization-mode "Node,RBAC" --enable-admission-plugins NodeRestriction --client-ca-file "$pki/ca.crt"
        --tls-cert-file "$pki/apiserver.crt" --tls-private-key-file "$pki/apiserver.key"
        --kubelet-client-certificate "$pki/apiserver-kubelet-client.crt" --kubelet-client-key "$pki/apiserver-kubelet-client.key"
        --kubelet-preferred-address-types InternalIP --service-account-issuer https://kubernetes.default.svc
        --service-account-key-file "$pki/sa.pub" --service-account-signing-key-file "$pki/sa.key") ;;
    kube-controller-manager) flags=("$gates" --kubeconfig "$dir/controller-manager.conf" --leader-elect=false --secure-port 0
        --use-service-account-credentials --root-ca-file "$pki/ca.crt" --service-account-private-key-file "$pki/sa.key"
        --flex-volume-plugin-dir "$dir/volume-plugins" --kube-api-qps 200) ;;
    kube-scheduler) flags=("$gates" --kubeconfig "$dir/scheduler.conf" --leader-elect=false --secure-port 0) ;;
    kube-proxy) flags=(--kubeconfig "$KUBECONFIG" --cluster-cidr "10.244.0.0/16,fd00:244::/32" --oom-score-adj 0
        --conntrack-max-per-core 0 --healthz-bind-address 127.0.0.1:21256 --metrics-bind-address 127.0.0.1:21249) ;;
    containerd) flags=(--config "$home/containerd.toml") ;;
    kubelet) flags=("$gates" --config /var/lib/kubelet/config.yaml --kubeconfig "$home/kubelet.conf"
        --node-ip "$([ ! -e "$home/ipv6" ] || echo "$address6,")$address" --volume-plugin-dir "$dir/volume-plugins") ;;
    *) echo "no such program: $1" >&2; return 2 ;;
    esac
    (
        for procs in /sys/fs/cgroup/*/cgroup.procs; do echo 0 >"$procs"; done
        # As under systemd. In the root cgroup, each thread of the runtime would have the CPU weight of all pods together.
        [[ $1 != containerd && $1 != kubelet ]] || for weight in /sys/fs/cgroup/*/cpu.shares; do
            mkdir -p "${weight%/*}/system.slice"
            echo 0 >"${weight%/*}/system.slice/cgroup.procs"
        done
        exec setsid "$1" "${flags[@]}"
    ) </dev/null >>"$home/log/$1.log" 2>&1 &
    echo $! >"/run/$1.pid"
}

control_plane() {
    for program in etcd kube-apiserver; do launch "$program"; done
    await "API server" kubectl get --raw /readyz
    kubectl get clusterrolebinding to-kubelet >/dev/null 2>&1 || kubectl create clusterrolebinding to-kubelet \
        --clusterrole system:kubelet-api-admin --user kube-apiserver-kubelet-client >/dev/null
    for program in kube-controller-manager kube-scheduler kube-proxy; do launch "$program"; done
    await controllers kubectl get serviceaccount/default configmap/kube-root-ca.crt
}

join_cluster() {
    ((number == 1)) || launch kube-proxy
    launch kubelet
    await kubelet kubectl wait "node/$node" --for "jsonpath={.status.nodeInfo.bootID}=$(cat /run/sysctl.boot_id)"
    await "node ready" kubectl wait "node/$node" --for condition=Ready
}

case ${1:-} in
up)
    ! first_process >/dev/null || { echo "the node is up already" >&2; exit 1; }
    [ -d /sys/fs/cgroup/cpuset ] || { echo "needs cgroup v1" >&2; exit 1; }
    ((number == 1)) || hub=$(first_process "$dir") || { echo "node1 is down" >&2; exit 1; }
    mkdir -p "$home"/{log,var/lib,var/log}
    (
        while read -r folder _ path; do
            own=$folder${path%/}/cluster-$$
            mkdir "$own"
            echo "$own" >>"$home/cgroups"
            [ ! -e "$own/cpuset.cpus" ] || for file in cpuset.cpus cpuset.mems; do cat "$own/../$file" >"$own/$file"; done
            # By default the whole node has the weight of one process, and its probes fail on a busy host.
            [ ! -e "$own/cpu.shares" ] || echo 65536 >"$own/cpu.shares"
            echo 0 >"$own/cgroup.procs"
        done <<<"$(hierarchies)"
        FIRST_PROCESS_OF=$home exec setsid unshare --mount --net --pid --uts --cgroup --kill-child --mount-proc "$self" "$node" _init
    ) </dev/null >"$home/log/init.log" 2>&1 &
    echo $! >"$home/unshare.pid"
    await "first process" save_first_process
    await namespaces "$self" "$node" run test -e /run/node-prepared
    if ((number > 1)); then # a cable between the bridges of this node and node1
        nsenter -t "$hub" -n ip link delete "$node" 2>/dev/null || true # of the previous boot
        nsenter -t "$hub" -n ip link add "$node" up master eth0 type veth peer name uplink netns "$(first_process)"
        "$self" "$node" run ip link set uplink up master eth0
    fi
    on_node "$self" "$node" _boot "${2:-}"
    ;;
_init)
    [ $$ = 1 ]
    hostname "$node"
    mount -t tmpfs -o mode=755 tmpfs /run
    mount --bind "$home/var/lib" /var/lib
    mount --bind "$home/var/log" /var/log
    umount -R /sys
    mount -t sysfs sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    hierarchies | while read -r folder controllers _; do
        mkdir "$folder"
        mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "$folder"
    done
    # The kubelet sets these for the whole machine: it gets copies. So does the boot id, which is new at each start.
    for setting in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_max{keys,bytes},random/boot_id}; do
        cat "/proc/sys/${setting/boot_id/uuid}" >"/run/sysctl.${setting##*/}"
        mount --bind "/run/sysctl.${setting##*/}" "/proc/sys/$setting"
    done
    mount --make-rshared /
    ip link set lo up
    ip link add eth0 address "02:00:00:00:00:0$number" up type bridge # its only ports lead to other nodes
    ip address add "$address/24" dev eth0
    ip route add "$services" dev eth0
    for other in {1..9}; do ((other == number)) || ip route add "10.244.$((other - 1)).0/24" via "10.200.0.$other"; done
    ip address add "$address6/64" dev eth0 nodad
    ip route add "$services6" dev eth0
    for other in {1..9}; do ((other == number)) || ip route add "fd00:244:$other::/64" via "fd00:200::$other"; done
    touch /run/node-prepared
    while :; do sleep 3600 & wait; done # reaps orphans
    ;;
_boot)
    [ -e /var/lib/kubelet/config.yaml ] || configure >"$home/log/kubeadm.log"
    launch containerd
    await containerd ctr version
    for image in "$dir"/images/*.tar; do ctr -n k8s.io images import "$image" >/dev/null; done
    [ "$2" != --bare ] || exit 0
    ((number > 1)) || control_plane
    join_cluster
    ;;
control-plane | join) on_node "$self" "$node" "_$1" ;;
_control-plane) control_plane ;;
_join) join_cluster ;;
ipv6)
    touch "$home/ipv6"
    sed -i -e "s|\"subnet\": \"$pods\"|\"ranges\": [[{&}], [{\"subnet\": \"$pods6\"}]]|" \
        -e 's|{"dst": "0.0.0.0/0"}|&, {"dst": "::/0"}|' "$home/cni/10-pods.conflist"
    ;;
run) shift; on_node "$@" ;;
link) on_node ip link set uplink "$([ "${2:?off or on?}" = on ] && echo up || echo down)" ;;
start | stop) on_node "$self" "$node" "_$1" "${2:?which program?}" ;;
_start) launch "$2" ;;
_stop)
    pid=$(cat "/run/$2.pid")
    if [ "$2" = kube-apiserver ]; then kill -KILL "$pid"; else kill "$pid"; fi # its graceful end takes a minute
    await "$2 ended" test ! -e "/proc/$pid"
    ;;
down)
    ((number > 1)) || for worker in "$dir"/node[2-9]; do [ ! -d "$worker" ] || "$self" "${worker##*/}" down; done
    if pid=$(first_process); then
        kill -KILL "$pid"
        await "processes ended" thaw_and_check_ended "$pid"
    fi
    [ ! -e "$home/cgroups" ] || while read -r own; do
        [ ! -d "$own" ] || await "cgroups removed" find "$own" -depth -type d -delete >/dev/null
    done <"$home/cgroups"
    rm -f "$home"/{cgroups,unshare.pid,init.pid}
    ;;
*) usage ;;
esac

"""The configuration file's keys and types. Resource-manager keys have KubeletConfiguration's names.

First what all sections are made of, then the accountant (`queues`), then the local servers (PodResources, node service, HTTP,
control), then the node's own sections, and `Config` last. Loading, origins and line numbers are `agent.config.load`; what the
values mean on a machine is `agent.daemon.settings`. docs/reference/configuration.md describes every key.
"""

from __future__ import annotations

import re
from typing import Annotated, Literal, NamedTuple

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationInfo, field_validator, model_validator

from agent.errors import AgentError
from agent.model.cpuset import CPUSet
from agent.model.quantity import Quantity
from agent.model.versions import OLDEST_MINOR, minor_of


class Section(BaseModel):
    """A part of the configuration: unknown keys and wrong types are refused."""

    model_config = ConfigDict(extra="forbid", strict=True, frozen=True)


PathText = Annotated[str, Field(min_length=1)]
QuantityText = Annotated[str, Field(max_length=64)]


def _mode(text: str) -> str:
    if not re.fullmatch("0?[0-7]{3}", text, re.ASCII):
        raise ValueError('expected three octal digits in quotes, such as "0660"')
    return text


SocketMode = Annotated[str, AfterValidator(_mode)]


def check_certificates(certificate: str, key: str, client_ca: str) -> None:
    """Raises ValueError, which pydantic collects, where a file is given without the other that it needs."""
    if bool(certificate) != bool(key) or (client_ca and not certificate):
        raise ValueError("certificate and key belong together, and clientCA to both")


def check_address(address: str, client_ca: str) -> None:
    """Raises ValueError for an address beyond loopback without a CA that says which clients to trust."""
    if address not in ("127.0.0.1", "::1") and not client_ca:
        raise ValueError(f"address {address}: beyond loopback certificate, key and clientCA are needed")


def quantities(values: dict[str, str]) -> dict[str, str]:
    """Check resource amounts and return them as they are. Raises ValueError for one that is no amount, or is negative."""
    for name, text in values.items():
        try:
            amount = Quantity.parse(text)
        except AgentError as error:  # pydantic collects ValueErrors only
            raise ValueError(f"{name}: {error}") from error
        if amount.number < 0:
            raise ValueError(f"{name}: {text!r} is negative")
    return values


class QueuesWebhookSection(Section):
    """The resize webhook, https. port 0: none."""

    address: str = "0.0.0.0"
    port: Annotated[int, Field(ge=0, le=65535)] = 0
    # certificate, key: PEM files, read again when they change
    certificate: str = ""
    key: str = ""
    clientCA: str = ""  # only API servers with a certificate of this CA are answered; "": any
    # check growth only for pods that the API server's watch has, so that a forged review needs a real pod's UID
    knownPodsOnly: bool = False


class QueuesAPISection(Section):
    """Page, metrics and query API. port 0: none. With certificate and key https; beyond loopback they are required, and also
    clientCA or auth.kubernetes. Authenticated clients may also send node reports.
    """

    address: str = "127.0.0.1"
    port: Annotated[int, Field(ge=0, le=65535)] = 9558
    certificate: str = ""
    key: str = ""
    clientCA: str = ""


class QueuesGRPCSection(Section):
    """The same questions over gRPC (pinfold.queues.v1): on a unix socket, "" for none, and on an address, port 0 for none. With
    certificate and key TLS; beyond loopback they are required, and also clientCA or auth.kubernetes.
    """

    socket: str = ""
    socketMode: SocketMode = "0660"
    socketGroup: str = ""
    address: str = "127.0.0.1"
    port: Annotated[int, Field(ge=0, le=65535)] = 0
    certificate: str = ""
    key: str = ""
    clientCA: str = ""

    @model_validator(mode="after")
    def _certificates(self) -> QueuesGRPCSection:
        check_certificates(self.certificate, self.key, self.clientCA)
        return self


class QueuesAuthSection(Section):
    """Who may call `api` and `grpc`, and for what. Without this section, a certificate of clientCA may do everything."""

    kubernetes: bool = False  # check bearer tokens with TokenReviews, and permissions with SubjectAccessReviews (RBAC)
    audience: Annotated[str, Field(min_length=1)] = "pinfold-queues"  # of those tokens
    # permissions by user name or by a certificate's common name, in addition to RBAC
    users: dict[str, list[Literal["read", "metrics", "reportOwnNode", "reportAnyNode", "release", "replica"]]] = {}
    protectMetrics: bool = False  # /metrics requires the permission `metrics`


class QueuesForwardSection(Section):
    """How a standby reaches the `api` port of the Lease holder."""

    address: str = ""  # this replica's IP address; "" for the environment variable POD_IP
    tlsServerName: str = ""  # a name in the certificate of `api`; "" for the holder's IP address
    caFile: str = ""  # signed that certificate; "" accepts only this replica's own
    # a standby's credentials, which need every permission
    tokenFile: str = ""
    clientCertificateFile: str = ""
    clientKeyFile: str = ""
    # how long a replica keeps serving after SIGTERM, while the Service removes it
    drainSeconds: Annotated[float, Field(ge=0, le=3600)] = 5.0

    @model_validator(mode="after")
    def _credentials(self) -> QueuesForwardSection:
        if not self.tokenFile and not self.clientCertificateFile:
            raise ValueError("set tokenFile or clientCertificateFile: the Lease holder authenticates standbys")
        return self


class QueuesLeaseSection(Section):
    """A Lease at the API server that one of several replicas holds, which alone answers."""

    name: Annotated[str, Field(pattern=r"^[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?$")] = "pinfold-queues"
    namespace: Annotated[str, Field(pattern=r"^([a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)?$")] = ""  # "" for the pod's own
    # for how long the others leave it alone after its last change
    durationSeconds: Annotated[int, Field(ge=1, le=3600)] = 15
    renewDeadlineSeconds: Annotated[float, Field(gt=0)] = 10.0  # for how long its holder answers after its last renewal
    retrySeconds: Annotated[float, Field(gt=0)] = (
        2.0  # between two attempts; all three as in client-go's leader election
    )
    forward: QueuesForwardSection | None = (
        None  # standbys are ready and forward to the holder; None: they are not ready
    )

    @model_validator(mode="after")
    def _order(self) -> QueuesLeaseSection:
        if not self.retrySeconds < self.renewDeadlineSeconds < self.durationSeconds:
            raise ValueError(
                "retrySeconds < renewDeadlineSeconds < durationSeconds must hold, or two replicas could answer"
            )
        return self


class QueuesSection(Section):
    """Queue accounting, of `pinfold queues serve` or, with enabled, inside the agent for its own node (docs/concepts/accountant.md)."""

    enabled: bool = False
    objects: list[str] = []  # files and directories of KAI objects
    objectsPeriodSeconds: Annotated[float, Field(gt=0, le=3600)] = 2.0
    # objects of the API server too, reached as sources.apiserver says, else as a pod's environment does
    apiserver: bool = False
    apiserverPods: bool = True  # also its pods, which then decide what is charged
    total: str = ""  # what there is to divide, such as cpu=64,memory=512Gi; "": what the nodes have
    stateDirectory: str = ""  # "" keeps nothing
    socket: str = ""  # takes reports and questions of local programs; "": none
    socketMode: SocketMode = "0660"
    socketGroup: str = ""
    schedulerName: str = "kai-scheduler"
    queueLabel: str = "kai.scheduler/queue"
    profile: Literal["0.18", "main"] = "0.18"
    kValue: float = 1.0
    relcaimerSaturationMultiplier: float = 1.0
    queuePriorityInQuotaReclaim: bool = False
    forbidTakeBack: bool = False
    quotaByPriority: bool = False  # grant quotas in priority order if they exceed the capacity
    validateQuota: bool = True
    blockUpsizeOnBoundedQueues: bool = False
    podLevelRequests: bool = True
    metricsNamespace: str = "kai"  # before the names of KAI's metrics, as its own --metrics-namespace
    failOpen: bool = True  # what cannot be judged is admitted
    ledger: bool = False  # reserve admitted growth until a report shows it
    ledgerSeconds: Annotated[float, Field(gt=0, le=86400)] = 600.0
    silentSeconds: Annotated[float, Field(gt=0, le=86400)] = 120.0
    settleSeconds: Annotated[float, Field(ge=0, le=3600)] = 30.0
    patienceSeconds: Annotated[float, Field(ge=0, le=3600)] = 60.0
    webhook: QueuesWebhookSection = QueuesWebhookSection()
    api: QueuesAPISection = QueuesAPISection()
    grpc: QueuesGRPCSection = QueuesGRPCSection()
    auth: QueuesAuthSection | None = None
    lease: QueuesLeaseSection | None = None  # of several replicas one answers; None: there is one

    @model_validator(mode="after")
    def _files(self) -> QueuesSection:
        for name, part in (("webhook", self.webhook), ("api", self.api)):
            if bool(part.certificate) != bool(part.key):
                raise ValueError(f"{name}: certificate and key belong together")
        if self.webhook.port and not self.webhook.certificate:
            raise ValueError("webhook: an API server calls webhooks over https only: give certificate and key")
        if self.ledger and not self.stateDirectory:
            raise ValueError("ledger: reservations must survive a restart: give stateDirectory")
        if self.lease is not None and not self.ledger:
            raise ValueError(
                "lease: without ledger all replicas give the same answers: leave lease away, or set ledger"
            )
        if self.lease is not None and self.enabled:
            raise ValueError("lease: an agent accounts for its own node alone: leave lease away, or enabled")
        return self

    @property
    def accepts_tokens(self) -> bool:
        """Whether clients can authenticate with a bearer token."""
        return self.auth is not None and self.auth.kubernetes

    @property
    def accepts_remote_reports(self) -> bool:
        """Whether the `api` port authenticates its clients, and therefore accepts node reports."""
        return bool(self.api.port and self.api.certificate and (self.api.clientCA or self.accepts_tokens))

    @model_validator(mode="after")
    def _callers(self) -> QueuesSection:
        for name, part in (("api", self.api), ("grpc", self.grpc)):
            if (
                self.auth is not None
                and part.port
                and not (part.certificate and (part.clientCA or self.accepts_tokens))
            ):
                raise ValueError(f"auth: {name} needs certificate and key, and either clientCA or auth.kubernetes")
        if self.grpc.port and not self.accepts_tokens:
            check_address(self.grpc.address, self.grpc.clientCA)
        if self.enabled and self.accepts_tokens:
            raise ValueError("auth.kubernetes: only `pinfold queues serve` supports it; use clientCA with enabled")
        forwards = self.lease is not None and self.lease.forward is not None
        if forwards and not self.accepts_remote_reports:
            raise ValueError("lease.forward: api needs certificate and key, and either clientCA or auth.kubernetes")
        if (forwards or self.webhook.knownPodsOnly) and not (self.apiserver and self.apiserverPods):
            key = "lease.forward" if forwards else "webhook.knownPodsOnly"
            raise ValueError(f"{key}: requires the API server's pods: set apiserver and apiserverPods to true")
        return self


class ClientGroup(Section):
    """A further PodResources socket for one group of clients, with a rate limit of its own; qps 0: none."""

    socket: PathText
    mode: SocketMode = "0660"
    group: str = ""
    qps: Annotated[float, Field(ge=0)] = 100.0
    burst: Annotated[int, Field(ge=1)] = 10


class UpstreamSection(Section):
    """Another PodResources server, the kubelet's say, whose devices and dynamic resources are passed through. The NUMA
    nodes of a pod's devices are hints for its CPUs and memory.
    """

    socket: PathText = "/var/lib/kubelet/pod-resources/kubelet.sock"
    # between two questions where nothing changes; when other pods are here it is asked at once, and soon again
    periodSeconds: Annotated[float, Field(ge=0.05, le=3600)] = 60.0
    timeoutSeconds: Annotated[float, Field(gt=0, le=60)] = 2.0
    # how long a pod beside a kubelet that asks for devices waits for the kubelet to name them; 0: it is placed at once
    waitSeconds: Annotated[float, Field(ge=0, le=300)] = 2.0


class PodResourcesSection(Section):
    """The PodResources socket. qps 0: no rate limit."""

    socket: PathText = "/run/pinfold/pod-resources/kubelet.sock"
    mode: SocketMode = "0660"
    group: str = ""
    qps: Annotated[float, Field(ge=0)] = 100.0
    burst: Annotated[int, Field(ge=1)] = 10
    shape: Literal["1.36", "1.37"] | None = None  # which release's answers are given; default 1.37
    # name of the group, a label of the metrics -> its socket
    clients: Annotated[
        dict[Annotated[str, Field(pattern=r"^[a-z][a-z0-9-]{0,31}$")], ClientGroup], Field(max_length=16)
    ] = {}
    upstream: UpstreamSection | None = None  # None for none

    @model_validator(mode="after")
    def _sockets(self) -> PodResourcesSection:
        sockets = [self.socket, *(each.socket for each in self.clients.values())]
        twice = {path for path in sockets if sockets.count(path) > 1}
        if twice:
            raise ValueError(f"two groups of clients have one socket: {min(twice)}")
        if "default" in self.clients:
            raise ValueError("clients: the group `default` is the one of podResources.socket itself")
        if self.upstream is not None and self.upstream.socket in sockets:
            raise ValueError(f"upstream: {self.upstream.socket} is pinfold's own socket")
        return self


class NodeServiceSection(Section):
    """The node service's socket (pinfold.node.v1), which changes nothing. An empty path: none."""

    socket: str = "/run/pinfold/node.sock"
    mode: SocketMode = "0660"
    group: str = ""


class HTTPSection(Section):
    """Status page, metrics and health over HTTP. port 0: none. With certificate and key https; beyond loopback they and clientCA
    are needed: clients without a certificate of it get the metrics alone.
    """

    address: str = "127.0.0.1"
    port: Annotated[int, Field(ge=0, le=65535)] = 9557
    kubeletMetrics: bool = True
    certificate: str = ""
    key: str = ""
    clientCA: str = ""

    @model_validator(mode="after")
    def _beyond_loopback(self) -> HTTPSection:
        check_certificates(self.certificate, self.key, self.clientCA)
        check_address(self.address, self.clientCA)
        return self


class MetricsSection(Section):
    """A second HTTP listener with only /metrics, /livez, /readyz and /healthz, without authentication. port 0: none."""

    address: Annotated[str, Field(min_length=1)] = "127.0.0.1"
    port: Annotated[int, Field(ge=0, le=65535)] = 0
    podNames: bool = False  # name pods in the metrics that are served beyond loopback too


class ControlSection(Section):
    """The socket for commands that change something; for root alone."""

    socket: PathText = "/run/pinfold/control.sock"


class MemoryReservation(Section):
    """One entry of reservedMemory: what a NUMA node keeps for the system."""

    numaNode: Annotated[int, Field(ge=0, lt=1024)]
    limits: dict[str, QuantityText]

    _check = field_validator("limits")(quantities)


class NodeSection(Section):
    """This node."""

    root: PathText = "/"  # the directory with sys/ and proc/, another one to try out a captured machine
    name: str = ""  # of its Node object, "" for $NODE_NAME, else the host name
    kubeletRoot: str = "/var/lib/kubelet"  # the kubelet's --root-dir; discovered unless set
    # what exclusive grants must leave shared; default 1 if no reserved CPU is in the shared pool, else 0
    minSharedCPUs: Annotated[int, Field(ge=0)] | None = None
    maxPods: Annotated[int, Field(ge=1)] = 110  # this and podsPerCore default to the kubelet's
    podsPerCore: Annotated[int, Field(ge=0)] = 0  # a further limit, per logical CPU; 0: none
    # what becomes of a pod whose NUMA nodes have fewer hugepages free than it is given, because something else took
    # them
    freeHugepages: Literal["ignore", "warn", "refuse"] = "warn"
    # CPUs of the boot option isolcpus=: `ignore` treats them like all others, as the kubelet does; `exclusive` keeps
    # them out of the shared pool and never mixes them with ordinary CPUs in a container
    isolatedCPUs: Literal["ignore", "exclusive"] = "ignore"


class ManifestsSource(Section):
    """A directory of static-pod manifests."""

    path: PathText = "/etc/pinfold/manifests"
    periodSeconds: Annotated[float, Field(gt=0, le=3600)] = 1.0  # how often it is read


class ServerSource(Section):
    """A server that is asked for pods."""

    url: str = ""
    caFile: str = ""  # signed the server's certificate; "" for the system's authorities
    tlsServerName: str = ""  # the name in the server's certificate, "" for the host of the URL
    tokenFile: str = ""  # a bearer token, read anew for every request
    clientCertificateFile: str = ""
    clientKeyFile: str = ""
    insecureSkipTLSVerify: bool = False  # accept any certificate, on loopback only
    timeoutSeconds: Annotated[float, Field(gt=0, le=300)] = 10.0


class KubeletSourceSection(ServerSource):
    """This node's kubelet, which admits the pods before pinfold sees them."""

    url: str = "https://127.0.0.1:10250"
    periodSeconds: Annotated[float, Field(ge=0.5, le=3600)] = 5.0  # how often it is asked


class APIServerSourceSection(ServerSource):
    """The API server; a kubelet admits the pods before pinfold sees them."""

    # a file that says all of it. Without that and without url it is the one that a pod's environment names, with the
    # files of its service account.
    kubeconfig: str = ""

    @model_validator(mode="after")
    def _one_of_both(self) -> APIServerSourceSection:
        if self.kubeconfig and (self.url or self.caFile or self.tokenFile or self.clientCertificateFile):
            raise ValueError("kubeconfig says address and credentials; give it alone")
        return self


class PodsSourceSection(Section):
    """This node's kubelet by its Pods service (KEP-4188), a local socket."""

    socket: PathText = "/var/lib/kubelet/pods-api/pods-api.sock"
    timeoutSeconds: Annotated[float, Field(gt=0, le=300)] = 10.0  # until its whole list must be there


class SourcesSection(Section):
    """Where pods come from."""

    manifests: ManifestsSource | None = ManifestsSource()
    kubelet: KubeletSourceSection | None = None
    pods: PodsSourceSection | None = None
    apiserver: APIServerSourceSection | None = None

    @property
    def of_kubelet(self) -> bool:
        """Whether pods come from here that a kubelet runs."""
        return any(each is not None for each in (self.kubelet, self.pods, self.apiserver))


class EvictionSection(Section):
    """Pods beside a kubelet for which there is no room are evicted through the API server of `sources.apiserver`."""

    afterSeconds: Annotated[float, Field(gt=0, le=604_800)] = 600.0  # how long a pod stays unplaced first
    intervalSeconds: Annotated[float, Field(gt=0, le=86_400)] = 60.0  # between two evictions on this node


class NRISection(Section):
    """The container runtime's NRI socket: the program of a kubelet's container begins once its CPUs are in force."""

    socket: PathText = "/var/run/nri/nri.sock"
    # for how long a start waits at most; never more than half of the time that the runtime allows
    waitSeconds: Annotated[float, Field(gt=0, le=10)] = 1.0
    # how long systemd, and so the kubelet, waits for the first connection
    startupSeconds: Annotated[float, Field(ge=0, le=30)] = 10.0
    required: bool = False  # the runtime requires this plugin: exclusive CPUs also go into the container's spec


class HostIsolationSection(Section):
    """What is kept off the CPUs that are exclusive at the moment."""

    services: bool = True  # every cgroup that holds no pods; needs cgroup v2
    interrupts: bool = True  # movable IRQs, the default of new ones, and irqbalance
    workqueues: bool = True  # the kernel's unbound workqueues


class BackendTraits(NamedTuple):
    """What a value of `enforcement.backend` implies. Code checks these and never the name."""

    writes_directly: bool = False  # pinfold writes the containers' cgroups, itself or through systemd
    through_runtime: bool = False  # the container runtime writes them

    @property
    def enforces(self) -> bool:
        """Whether cgroups are read and written at all."""
        return self.writes_directly or self.through_runtime


_BACKENDS = {
    "none": BackendTraits(),
    "cgroup": BackendTraits(writes_directly=True),
    "cri": BackendTraits(through_runtime=True),
}


class EnforcementSection(Section):
    """How CPUs, memory nodes and quotas are put in force."""

    backend: Literal["none", "cgroup", "cri"] = "cgroup"
    # what to do where this node's kubelet pins CPUs or memory too
    onKubeletPolicy: Literal["refuse", "observe"] = "refuse"
    kubeletCgroupRoot: str = "/"  # its `cgroupRoot`; with "/" the pods' cgroups are searched for
    # the socket of the container runtime: backend cri writes through it, backend cgroup learns from it which containers
    # run; "" for none
    runtimeEndpoint: str = ""
    # with backend cri leave the cgroups of pods and QoS classes alone; containers then start on every CPU
    containersOnly: bool = False
    cgroupRoot: PathText = "/sys/fs/cgroup"  # the mount
    parent: str = "pinfold"  # the cgroup of pinfold's own containers, below cgroupRoot
    # auto: cgroups that systemd manages are written through its unit properties; none: all are written directly
    systemd: Literal["auto", "none"] = "auto"
    periodSeconds: Annotated[float, Field(gt=0, le=3600)] = 10.0
    podQuota: Literal["kubelet", "strict"] = "kubelet"
    eviction: EvictionSection | None = None  # of pods for which there is no room; None for none
    nri: NRISection | None = None  # None: containers do not wait for their CPUs
    unplaced: Literal["share", "wait"] = "share"  # whether a pod without free CPUs starts in the shared pool
    restartUnpinned: bool = False  # restart, once, an exclusive container that started before its cpuset was applied
    hostIsolation: HostIsolationSection | None = None  # None: the host may use exclusive CPUs

    @field_validator("hostIsolation", mode="before")
    @classmethod
    def _switch(cls, value: object) -> object:
        """Accept true for {} and false for null."""
        if isinstance(value, bool):
            return {} if value else None
        return value

    @model_validator(mode="after")
    def _needs(self) -> EnforcementSection:
        if self.unplaced == "wait" and (self.nri is None or not self.traits.enforces):
            raise ValueError("unplaced: wait holds containers through NRI: set nri: {} and a backend other than none")
        if self.restartUnpinned and (self.nri is None or not self.runtimeEndpoint):
            raise ValueError("restartUnpinned stops containers through the runtime: set runtimeEndpoint and nri: {}")
        return self

    @property
    def traits(self) -> BackendTraits:
        """What the backend does."""
        return _BACKENDS[self.backend]


class StateSection(Section):
    """Where the state lives."""

    directory: PathText = "/var/lib/pinfold"
    memoryTolerance: QuantityText = "64Mi"  # by how much the memory of a NUMA node may differ from boot to boot
    confirmNewCPUs: bool = False  # CPUs that appear wait for `repair --apply`
    kubeletFiles: bool = False  # the kubelet's files are kept up to date beside
    # how much of the last decisions is kept for `gather` and `replay`; 0: nothing
    decisionBytes: Annotated[int, Field(ge=0, le=1 << 30)] = 4 << 20

    @field_validator("memoryTolerance")
    @classmethod
    def _amount(cls, text: str) -> str:
        quantities({"memoryTolerance": text})
        return text


class ResizeSection(Section):
    """In-place resize."""

    # pods that hold CPUs or NUMA memory of their own are resized too, by the rule of KEP-5554; it turns the gates
    # InPlacePodVerticalScalingExclusiveCPUs and InPlacePodVerticalScalingExclusiveMemory on
    exclusive: bool = False


class SpoolSection(Section):
    """A directory of report files."""

    directory: str
    # how many files stay until a reader removes them, the newest ones
    keep: Annotated[int, Field(ge=1, le=10_000)] = 100


class KubernetesReportsSection(Section):
    """What is put into Kubernetes, at the API server of `sources.apiserver`."""

    nodeResourceTopology: bool = True
    placementAnnotations: bool = True
    unplacedAnnotations: bool = False  # mark pods that lack their exclusive CPUs or memory, with the reason
    status: bool = False  # publish what `kubectl pinfold` reads, as annotations of the topology object and of pods
    events: bool = True  # Events about pods that run with less than they asked for or held
    podsFingerprint: bool = True  # say in the topology object which pods it is about, for schedulers with a cache
    informerMode: Literal["Dedicated", "Shared"] = "Dedicated"  # of that cache; with Shared it counts Running pods only
    sparseNUMAIds: bool = False  # write the topology object although it harms some schedulers
    force: bool = False  # go on where another exporter writes the same
    resyncSeconds: Annotated[float, Field(ge=0, le=86_400)] = (
        0.0  # between looks; 0: at the object each minute, else never
    )

    @model_validator(mode="after")
    def _status_needs_the_object(self) -> KubernetesReportsSection:
        if self.status and not self.nodeResourceTopology:
            raise ValueError("status is published in the NodeResourceTopology object: set nodeResourceTopology: true")
        return self


class AccountantReportsSection(ServerSource):
    """A queue accountant (`pinfold queues serve`) that takes reports."""

    beatSeconds: Annotated[float, Field(ge=1, le=3600)] = 20.0  # how often a quiet node says so


class ReportsSection(Section):
    """Occupancy reports."""

    queueLabel: str = "kai.scheduler/queue"  # the pods' label that names their queue
    # spool, kubernetes, accountant: None for none
    spool: SpoolSection | None = None
    kubernetes: KubernetesReportsSection | None = None
    accountant: AccountantReportsSection | None = None


# as the managers of agent.policy know them; here a mistake has a file and a line
POLICIES = {
    "cpuManagerPolicy": ("none", "static"),
    "memoryManagerPolicy": ("None", "Static"),
    "topologyManagerPolicy": ("none", "best-effort", "restricted", "single-numa-node"),
}


class Config(Section):
    """The whole configuration."""

    kubeletConfig: str | None = None  # its --config file, or its --config-dir where it has no file
    kubeletConfigDir: str | None = None  # its --config-dir
    kubeletVersion: str = "1.36"
    cpuManagerPolicy: str = "none"
    cpuManagerPolicyOptions: dict[str, str] = {}
    reservedSystemCPUs: str = ""
    systemReserved: dict[str, QuantityText] = {}
    kubeReserved: dict[str, QuantityText] = {}
    evictionHard: dict[str, str] = {"memory.available": "100Mi"}
    memoryManagerPolicy: str = "None"
    reservedMemory: list[MemoryReservation] = []
    topologyManagerPolicy: str = "none"
    topologyManagerScope: str = "container"
    topologyManagerPolicyOptions: dict[str, str] = {}
    featureGates: dict[str, bool] = {}
    cpuCFSQuota: bool = True  # false: CPU limits are not enforced by quotas; defaults to the kubelet's
    node: NodeSection = NodeSection()
    sources: SourcesSection = SourcesSection()
    enforcement: EnforcementSection = EnforcementSection()
    state: StateSection = StateSection()
    podResources: PodResourcesSection = PodResourcesSection()
    nodeService: NodeServiceSection = NodeServiceSection()
    resize: ResizeSection = ResizeSection()
    reports: ReportsSection = ReportsSection()
    http: HTTPSection = HTTPSection()
    metrics: MetricsSection = MetricsSection()
    control: ControlSection = ControlSection()
    queues: QueuesSection = QueuesSection()

    @field_validator("cpuManagerPolicy", "memoryManagerPolicy", "topologyManagerPolicy", "topologyManagerScope")
    @classmethod
    def _known_policy(cls, text: str, info: ValidationInfo) -> str:
        """Nothing means the default, as in the kubelet (apis/config/v1beta1, SetDefaults_KubeletConfiguration)."""
        name = info.field_name or ""
        known = POLICIES.get(name, ())
        if text and known and text not in known:
            meant = next((each for each in known if each.lower() == text.lower()), "")
            told = f"did you mean {meant}?" if meant else f"known are {', '.join(known)}"
            raise ValueError(f'unknown policy: "{text}"; {told}')
        return text or cls.model_fields[name].default

    @field_validator("kubeletVersion")
    @classmethod
    def _known_version(cls, text: str) -> str:
        if (minor := minor_of(text)) is None or minor < OLDEST_MINOR:
            raise ValueError(f'expected "1.{OLDEST_MINOR}" or a later version; for an older kubelet, omit this key')
        return f"1.{minor}"

    @property
    def has_kubelet_config(self) -> bool:
        """Whether a kubelet's configuration lies below this one."""
        return self.kubeletConfig is not None or self.kubeletConfigDir is not None

    @model_validator(mode="after")
    def _evictable(self) -> Config:
        if self.enforcement.eviction is not None and not self.sources.of_kubelet:
            raise ValueError(
                "enforcement.eviction: only a kubelet's pods can be evicted: configure sources.apiserver, pods or kubelet"
            )
        return self

    @model_validator(mode="after")
    def _separate_ports(self) -> Config:
        if self.metrics.port and self.metrics.port == self.http.port:
            raise ValueError(f"metrics.port: {self.metrics.port} is also http.port: choose another port, such as 9560")
        return self

    _check_reserved = field_validator("systemReserved", "kubeReserved")(quantities)

    @field_validator("reservedSystemCPUs")
    @classmethod
    def _cpu_list(cls, text: str) -> str:
        try:
            CPUSet.parse(text)
        except AgentError as error:
            raise ValueError(str(error)) from error
        return text

"""The top-level keys of KubeletConfiguration (kubelet.config.k8s.io/v1beta1, Kubernetes 1.37), grouped by use."""

# Settings of the resource managers. pinfold's configuration has the same keys, and takes them from `kubeletConfig`.
MANAGER_KEYS = (
    "cpuManagerPolicy",
    "cpuManagerPolicyOptions",
    "reservedSystemCPUs",
    "memoryManagerPolicy",
    "reservedMemory",
    "topologyManagerPolicy",
    "topologyManagerScope",
    "topologyManagerPolicyOptions",
)
RESERVATION_KEYS = ("systemReserved", "kubeReserved", "evictionHard")
KUBELET_KEYS = (*MANAGER_KEYS, *RESERVATION_KEYS, "featureGates")

RESERVED_CGROUP_KEYS = ("systemReservedCgroup", "kubeReservedCgroup")

# Node settings that the kubelet still owns when pinfold runs.
NODE_KEYS = (
    "cpuCFSQuota",
    "cpuCFSQuotaPeriod",
    "maxPods",
    "podsPerCore",
    "cgroupRoot",
    "cgroupsPerQOS",
    "containerRuntimeEndpoint",
    "address",
    *RESERVED_CGROUP_KEYS,
    "enforceNodeAllocatable",
)

# Keys whose values pinfold does not need. Only two of them affect cgroups or allocatable resources: cgroupDriver, which
# is detected from the cgroup names, and mergeDefaultEvictionSettings, which is applied to evictionHard.
_OTHER_KEYS = """
enableServer staticPodPath podLogsDir syncFrequency fileCheckFrequency httpCheckFrequency staticPodURL
staticPodURLHeader port readOnlyPort tlsCertFile tlsPrivateKeyFile tlsCipherSuites tlsCurvePreferences tlsMinVersion
rotateCertificates serverTLSBootstrap authentication authorization registryPullQPS registryBurst
imagePullCredentialsVerificationPolicy preloadedImagesVerificationAllowlist eventRecordQPS eventBurst
enableDebuggingHandlers enableContentionProfiling healthzPort healthzBindAddress oomScoreAdj clusterDomain clusterDNS
streamingConnectionIdleTimeout nodeStatusUpdateFrequency nodeStatusReportFrequency nodeLeaseDurationSeconds
imageMinimumGCAge imageMaximumGCAge imageGCHighThresholdPercent imageGCLowThresholdPercent volumeStatsAggPeriod
kubeletCgroups systemCgroups cgroupDriver singleProcessOOMKill cpuManagerReconcilePeriod qosReserved
runtimeRequestTimeout hairpinMode podCIDR podPidsLimit resolvConf runOnce nodeStatusMaxImages maxOpenFiles contentType
kubeAPIQPS kubeAPIBurst serializeImagePulls maxParallelImagePulls evictionSoft evictionSoftGracePeriod
evictionPressureTransitionPeriod evictionMaxPodGracePeriod evictionMinimumReclaim mergeDefaultEvictionSettings
enableControllerAttachDetach protectKernelDefaults makeIPTablesUtilChains iptablesMasqueradeBit iptablesDropBit
failSwapOn memorySwap containerLogMaxSize containerLogMaxFiles containerLogMaxWorkers containerLogMonitorInterval
configMapAndSecretChangeDetectionStrategy showHiddenMetricsForVersion
allowedUnsafeSysctls defaultPodSysctls volumePluginDir providerID kernelMemcgNotification logging
enableSystemLogHandler enableSystemLogQuery shutdownGracePeriod shutdownGracePeriodCriticalPods
shutdownGracePeriodByPodPriority crashLoopBackOff enableProfilingHandler enableDebugFlagsHandler seccompDefault
memoryThrottlingFactor memoryReservationPolicy registerWithTaints registerNode tracing localStorageCapacityIsolation
imageServiceEndpoint failCgroupV1 userNamespaces
"""
ALL_KEYS = frozenset((*KUBELET_KEYS, *NODE_KEYS, *_OTHER_KEYS.split()))

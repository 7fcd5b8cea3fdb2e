# Generated from charts/pinfold by `make generate`.
apiVersion: v1
kind: ConfigMap
metadata: {name: pinfold, namespace: "kube-system"}
data:
  config.yaml: |
    cpuManagerPolicy: static
    enforcement:
      nri:
        socket: /var/run/nri/nri.sock
      onKubeletPolicy: observe
      runtimeEndpoint: /run/containerd/containerd.sock
    kubeReserved:
      cpu: "1"
    metrics:
      address: '::'
      port: 9560
    reports:
      kubernetes:
        events: true
        nodeResourceTopology: true
        placementAnnotations: true
        status: true
        unplacedAnnotations: true
    sources:
      apiserver: {}
      kubelet:
        insecureSkipTLSVerify: true
        tokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token
        url: https://127.0.0.1:10250
      manifests: null
    topologyManagerPolicy: best-effort
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pinfold
  namespace: "kube-system"
  labels: {app.kubernetes.io/name: pinfold}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: pinfold
  minReadySeconds: 5
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: pinfold
      annotations:
        kubectl.kubernetes.io/default-container: pinfold
        pinfold.dev/tolerate-missing: "true" # for a runtime that requires pinfold; see `pinfold docs guarantees`
        # A copy of the ConfigMap, so that a change starts a rollout. The agent starts from this copy, because the
        # kubelet may mount an older or a newer ConfigMap.
        pinfold.dev/config: "" # filled in by kustomization.yaml
    spec:
      serviceAccountName: pinfold
      priorityClassName: "system-node-critical"
      hostNetwork: true # to reach the kubelet without leaving the node, receive hotplug events, and start before the network plugin
      hostPID: true # to see the tasks in cgroups, the kubelet's flags, and other programs that pin
      nodeSelector:
        kubernetes.io/os: linux
        pinfold/enabled: "true"
      tolerations:
        - operator: Exists
      containers:
        - name: pinfold
          args: [run, --initial-config, /etc/pinfold-revision/config.yaml]
          image: "localhost/pinfold:0.11.0"
          imagePullPolicy: IfNotPresent
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IPS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}
            - {name: PINFOLD_POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            - {name: PINFOLD_POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PINFOLD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          workingDir: /tmp
          ports:
            - {name: metrics, containerPort: 9560}
          securityContext:
            allowPrivilegeEscalation: false
            appArmorProfile:
              type: Unconfined
            capabilities:
              add:
              - DAC_OVERRIDE
              - SYS_NICE
              drop:
              - ALL
            privileged: false
            readOnlyRootFilesystem: true
            runAsUser: 0
            seLinuxOptions:
              type: spc_t
            seccompProfile:
              type: RuntimeDefault
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: "0"
              memory: "0"
          terminationMessagePolicy: FallbackToLogsOnError
          startupProbe: {httpGet: {host: "127.0.0.1", port: 9557, path: /livez}, periodSeconds: 2, failureThreshold: 150}
          readinessProbe: {httpGet: {host: "127.0.0.1", port: 9557, path: /readyz}, periodSeconds: 5}
          livenessProbe: {httpGet: {host: "127.0.0.1", port: 9557, path: /livez}, periodSeconds: 10, failureThreshold: 6}
          volumeMounts:
            - {name: config, mountPath: /etc/pinfold}
            - {name: revision, mountPath: /etc/pinfold-revision}
            - {name: tmp, mountPath: /tmp}
            - {name: nri, mountPath: "/var/run/nri", mountPropagation: HostToContainer}
            - {name: state, mountPath: "/var/lib/pinfold", mountPropagation: HostToContainer}
            - {name: run, mountPath: "/run/pinfold", mountPropagation: HostToContainer}
            - {name: cgroup, mountPath: "/sys/fs/cgroup", mountPropagation: HostToContainer}
            - {name: systemd, mountPath: "/run/systemd", mountPropagation: HostToContainer, readOnly: true}
            - {name: systemd-transient, mountPath: "/run/systemd/transient", mountPropagation: HostToContainer}
            - {name: containerd, mountPath: "/run/containerd", mountPropagation: HostToContainer}
            - {name: kubelet-0, mountPath: "/var/lib/kubelet/pod-resources", mountPropagation: HostToContainer, readOnly: true}
            - {name: device-plugins, mountPath: "/var/lib/kubelet/device-plugins", mountPropagation: HostToContainer}
      volumes:
        - {name: config, configMap: {name: pinfold}}
        - name: revision
          downwardAPI:
            items: [{path: config.yaml, fieldRef: {fieldPath: "metadata.annotations['pinfold.dev/config']"}}]
        - {name: tmp, emptyDir: {}}
        - {name: nri, hostPath: {path: "/var/run/nri", type: DirectoryOrCreate}} # empty if NRI is off
        - {name: device-plugins, hostPath: {path: "/var/lib/kubelet/device-plugins", type: DirectoryOrCreate}}
        - {name: state, hostPath: {path: "/var/lib/pinfold", type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/pinfold, type: DirectoryOrCreate}}
        - {name: cgroup, hostPath: {path: /sys/fs/cgroup}}
        - {name: systemd, hostPath: {path: /run/systemd, type: DirectoryOrCreate}} # empty without systemd
        - {name: systemd-transient, hostPath: {path: /run/systemd/transient, type: DirectoryOrCreate}} # drop-ins of containers
        - {name: containerd, hostPath: {path: "/run/containerd", type: Directory}}
        - {name: kubelet-0, hostPath: {path: "/var/lib/kubelet/pod-resources", type: DirectoryOrCreate}}

# pinfold beside the kubelet on every node that is labelled for it. README.md here goes from nothing to a pinned pod; kustomization.yaml
# applies this with what it needs. State, sockets and pins are the host's and outlive the pod: before you remove it, run
# `pinfold release --apply` in it.
apiVersion: v1
kind: ConfigMap
metadata: {name: pinfold, namespace: kube-system}
data:
  config.yaml: |
    cpuManagerPolicy: static
    reservedSystemCPUs: "0"
    topologyManagerPolicy: best-effort
    sources:
      manifests: null
      kubelet: # or, where the kubelet has the feature gate PodsAPI: pods: {}
        url: https://127.0.0.1:10250
        insecureSkipTLSVerify: true # kubelets sign their own certificate; the address is the node's loopback
        tokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token
      apiserver: {} # a watch: pods are decided before the kubelet starts them
    enforcement:
      backend: cgroup
      runtimeEndpoint: /run/containerd/containerd.sock
      nri: {} # containers start once their cpuset is applied; containerd 1.7 has NRI off by default
      unplaced: share # or wait: a pod for which no CPUs are free does not start until there are some
    reports: # Events, and an annotation on pods that are not pinned
      kubernetes: {unplacedAnnotations: true, nodeResourceTopology: false, placementAnnotations: false}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pinfold
  namespace: kube-system
  labels: {app.kubernetes.io/name: pinfold}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: pinfold}}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pinfold}
      annotations: {pinfold.dev/tolerate-missing: "true"} # for a runtime that requires pinfold (docs/starts.md)
    spec:
      serviceAccountName: pinfold
      priorityClassName: system-node-critical
      hostNetwork: true # metrics and health on the node's loopback, kernel events of the host
      hostPID: true # which task runs where
      nodeSelector: {pinfold/enabled: "true"}
      tolerations: [{operator: Exists}]
      containers:
        - name: pinfold
          image: localhost/pinfold:0.2.0
          args: [run]
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext:
            runAsUser: 0
            privileged: true # writes cgroups of other containers; /sys/fs/cgroup is read-only otherwise
            readOnlyRootFilesystem: true
          resources:
            # The CPU request is the agent's weight in a busy shared pool, where every container start waits for it.
            requests: {cpu: 500m, memory: 96Mi}
            limits: {memory: 256Mi}
          startupProbe: {httpGet: {host: 127.0.0.1, port: 9557, path: /livez}, periodSeconds: 2, failureThreshold: 150}
          readinessProbe: {httpGet: {host: 127.0.0.1, port: 9557, path: /readyz}, periodSeconds: 10}
          livenessProbe: {httpGet: {host: 127.0.0.1, port: 9557, path: /livez}, periodSeconds: 10, failureThreshold: 6}
          volumeMounts:
            - {name: config, mountPath: /etc/pinfold}
            - {name: state, mountPath: /var/lib/pinfold}
            - {name: run, mountPath: /run/pinfold}
            - {name: cgroup, mountPath: /sys/fs/cgroup}
            - {name: containerd, mountPath: /run/containerd} # the directory: the socket is another one after a restart
            - {name: nri, mountPath: /var/run/nri}
            - {name: kubelet, mountPath: /var/lib/kubelet, readOnly: true} # whether the kubelet pins too; its Pods socket
      volumes:
        - {name: config, configMap: {name: pinfold}}
        - {name: state, hostPath: {path: /var/lib/pinfold, type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/pinfold, type: DirectoryOrCreate}}
        - {name: cgroup, hostPath: {path: /sys/fs/cgroup}}
        - {name: containerd, hostPath: {path: /run/containerd, type: Directory}}
        - {name: nri, hostPath: {path: /var/run/nri, type: DirectoryOrCreate}} # empty where NRI is off
        - {name: kubelet, hostPath: {path: /var/lib/kubelet}}

# Generated from charts/pinfold by `make generate`.
# The queue accountant: resize admission, fair share and reclaim; see `pinfold docs accountant`. Without Helm,
# queues-install.sh creates its certificate and applies this file. Every synced replica is Ready; the Lease holder decides,
# and the others forward to it.
apiVersion: v1
kind: ServiceAccount
metadata: {name: pinfold-queues, namespace: "kube-system"}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: pinfold-queues}
value: 1000000000
preemptionPolicy: Never # an upgrade must not end a workload
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: pinfold-queues, namespace: "kube-system"}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app.kubernetes.io/name: pinfold-queues}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: pinfold-queues, namespace: "kube-system"}
data:
  config.yaml: |
    queues:
      api:
        address: '::'
        certificate: /tls/tls.crt
        key: /tls/tls.key
        port: 9558
      apiserver: true
      auth:
        kubernetes: true
        protectMetrics: false
      failOpen: false
      grpc:
        address: '::'
        certificate: /tls/tls.crt
        key: /tls/tls.key
        port: 9559
      lease:
        forward:
          caFile: /tls/ca.crt
          tlsServerName: pinfold-queues.kube-system.svc
          tokenFile: /token/token
        name: pinfold-queues
      ledger: true
      stateDirectory: /var/lib/pinfold-queues
      webhook:
        address: '::'
        certificate: /tls/tls.crt
        key: /tls/tls.key
        knownPodsOnly: true
        port: 9443
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold-queues}
rules:
  - {apiGroups: [scheduling.run.ai], resources: [queues, podgroups], verbs: [list, watch]}
  - {apiGroups: [kai.scheduler], resources: [schedulingshards, configs, topologies], verbs: [list, watch]}
  - {apiGroups: [resource.k8s.io], resources: [resourceslices, resourceclaims], verbs: [list, watch]} # GPUs from DRA
  - {apiGroups: [scheduling.k8s.io], resources: [priorityclasses], verbs: [list, watch]}
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]} # queues.auth.kubernetes
  - {apiGroups: [authorization.k8s.io], resources: [subjectaccessreviews], verbs: [create]}
  - {apiGroups: [queues.pinfold.dev], resources: [queues, reports, reviews], verbs: [get, create, delete]} # to forward
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold-queues-agent}
rules:
  - {apiGroups: [queues.pinfold.dev], resources: [selfreports], verbs: [create]} # for the node in its pod's token
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold-queues-reader} # bind it to users who may read all queues and jobs
rules:
  - {apiGroups: [queues.pinfold.dev], resources: [queues], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold-queues}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold-queues}
subjects:
  - {kind: ServiceAccount, name: pinfold-queues, namespace: "kube-system"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold-queues-agent}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold-queues-agent}
subjects:
  - {kind: ServiceAccount, name: pinfold, namespace: "kube-system"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: pinfold-queues, namespace: "kube-system"}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [pinfold-queues], verbs: [get, update]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]} # cannot be limited to a name
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: pinfold-queues, namespace: "kube-system"}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pinfold-queues}
subjects:
  - {kind: ServiceAccount, name: pinfold-queues, namespace: "kube-system"}
---
apiVersion: v1
kind: Service
metadata: {name: pinfold-queues, namespace: "kube-system"}
spec:
  selector: {app.kubernetes.io/name: pinfold-queues}
  ports:
    - {name: webhook, port: 443, targetPort: webhook}
    - {name: api, port: 9558, targetPort: api}
    - {name: grpc, port: 9559, targetPort: grpc}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: pinfold-queues, namespace: "kube-system", labels: {app.kubernetes.io/name: pinfold-queues}}
spec:
  replicas: 2
  # In a full cluster, a new replica waits for the room of an old one.
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 1}}
  selector: {matchLabels: {app.kubernetes.io/name: pinfold-queues}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pinfold-queues}
      annotations: {pinfold.dev/config-checksum: "f5dc02b4135c0c22d24895d822412a87cc7a84cf1e01fce22304c4a450c6f005"}
    spec:
      serviceAccountName: pinfold-queues
      priorityClassName: pinfold-queues
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: pinfold-queues}}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: queues
          image: "localhost/pinfold:0.11.0"
          imagePullPolicy: IfNotPresent
          args: [queues, serve, --config, /etc/pinfold/config.yaml]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}} # where other replicas reach this one
          ports:
            - {name: webhook, containerPort: 9443}
            - {name: api, containerPort: 9558}
            - {name: grpc, containerPort: 9559}
          # Probes use the webhook's port, so they never wait behind reconnecting agents.
          startupProbe: {httpGet: {path: /livez, port: webhook, scheme: HTTPS}, periodSeconds: 2, failureThreshold: 150}
          readinessProbe: {httpGet: {path: /readyz, port: webhook, scheme: HTTPS}, periodSeconds: 2, timeoutSeconds: 2}
          livenessProbe: {httpGet: {path: /livez, port: webhook, scheme: HTTPS}, timeoutSeconds: 5, failureThreshold: 6}
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 200m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/pinfold, readOnly: true}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: token, mountPath: /token, readOnly: true}
            - {name: state, mountPath: /var/lib/pinfold-queues}
      volumes:
        - {name: config, configMap: {name: pinfold-queues}}
        - {name: tls, secret: {secretName: pinfold-queues-tls}}
        - {name: token, projected: {sources: [{serviceAccountToken: {audience: pinfold-queues, path: token}}]}}
        - {name: state, emptyDir: {sizeLimit: 1Gi}} # a new holder gets the ledger from the previous one

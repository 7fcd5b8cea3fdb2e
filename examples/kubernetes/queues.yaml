# The queue accountant in a cluster: resize admission, fair share, reclaim (docs/accountant.md). Needs a certificate for
# pinfold-queues.kube-system.svc in the secret pinfold-queues-tls (tls.crt, tls.key; cert-manager writes such secrets and renews them,
# pinfold uses a renewed one at once) and the CA of the agents' certificates in the secret pinfold-clients (ca.crt).
# The webhook is in queues-webhook.yaml. Of the two replicas one holds the Lease and answers, the other is not ready and follows at once
# when that one ends, after lease.durationSeconds when it dies: so the Deployment shows 1 of 2 available, always.
apiVersion: v1
kind: ServiceAccount
metadata: {name: pinfold-queues, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold-queues}
rules:
  - {apiGroups: [scheduling.run.ai], resources: [queues, podgroups], verbs: [list, watch]}
  - {apiGroups: [kai.scheduler], resources: [schedulingshards, configs, topologies], verbs: [list, watch]}
  - {apiGroups: [scheduling.k8s.io], resources: [priorityclasses], verbs: [list, watch]}
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]} # queues.apiserverPods: for nodes without an agent
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold-queues}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold-queues}
subjects:
  - {kind: ServiceAccount, name: pinfold-queues, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: pinfold-queues, namespace: kube-system}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [pinfold-queues], verbs: [get, update]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]} # cannot be limited to a name
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: pinfold-queues, namespace: kube-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pinfold-queues}
subjects:
  - {kind: ServiceAccount, name: pinfold-queues, namespace: kube-system}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: pinfold-queues, namespace: kube-system}
data:
  config.yaml: |
    queues:
      apiserver: true
      stateDirectory: /var/lib/pinfold-queues
      ledger: true
      lease: {name: pinfold-queues}
      webhook: {port: 9443, certificate: /tls/tls.crt, key: /tls/tls.key}
      api: {address: 0.0.0.0, port: 9558, certificate: /tls/tls.crt, key: /tls/tls.key, clientCA: /clients/ca.crt}
      grpc: {address: 0.0.0.0, port: 9559, certificate: /tls/tls.crt, key: /tls/tls.key, clientCA: /clients/ca.crt}
---
apiVersion: v1
kind: Service
metadata: {name: pinfold-queues, namespace: kube-system}
spec:
  selector: {app.kubernetes.io/name: pinfold-queues}
  ports:
    - {name: webhook, port: 443, targetPort: webhook}
    - {name: api, port: 9558, targetPort: api}
    - {name: grpc, port: 9559, targetPort: grpc}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: pinfold-queues, namespace: kube-system, labels: {app.kubernetes.io/name: pinfold-queues}}
spec:
  replicas: 2 # without the ledger and the lease all of them answer, the same
  strategy: {type: Recreate} # a rolling update would wait for a second ready replica, which there never is
  selector: {matchLabels: {app.kubernetes.io/name: pinfold-queues}}
  template:
    metadata: {labels: {app.kubernetes.io/name: pinfold-queues}}
    spec:
      serviceAccountName: pinfold-queues
      priorityClassName: system-cluster-critical
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: pinfold-queues}}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: queues
          image: localhost/pinfold:0.2.0 # README.md here says how to build it
          args: [queues, serve, --config, /etc/pinfold/config.yaml]
          ports:
            - {name: webhook, containerPort: 9443}
            - {name: api, containerPort: 9558}
            - {name: grpc, containerPort: 9559}
          startupProbe: {httpGet: {path: /livez, port: api, scheme: HTTPS}, periodSeconds: 2, failureThreshold: 150}
          readinessProbe: {httpGet: {path: /readyz, port: api, scheme: HTTPS}}
          livenessProbe: {httpGet: {path: /livez, port: api, scheme: HTTPS}}
          resources:
            requests: {cpu: 200m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/pinfold, readOnly: true}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: clients, mountPath: /clients, readOnly: true}
            - {name: state, mountPath: /var/lib/pinfold-queues}
      volumes:
        - {name: config, configMap: {name: pinfold-queues}}
        - {name: tls, secret: {secretName: pinfold-queues-tls}}
        - {name: clients, secret: {secretName: pinfold-clients}}
        - {name: state, emptyDir: {sizeLimit: 1Gi}} # outlives the container; a new pod gets reservations from the API server's pods

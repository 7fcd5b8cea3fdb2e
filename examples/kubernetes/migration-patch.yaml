# Generated from charts/pinfold by `make generate`.
# A patch for kustomization.yaml that adds the migration container; see `pinfold docs migration`.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: pinfold, namespace: kube-system}
spec:
  template:
    spec:
      containers:
      - name: migration
        args: [checkpoint, migrate, --ready-file, /tmp/ready]
        image: localhost/pinfold:0.11.0
        imagePullPolicy: IfNotPresent
        env:
        - name: NODE_NAME
          valueFrom:
            fieldRef: {fieldPath: spec.nodeName}
        - name: NODE_IPS
          valueFrom:
            fieldRef: {fieldPath: status.hostIPs}
        - name: PINFOLD_POD_UID
          valueFrom:
            fieldRef: {fieldPath: metadata.uid}
        - name: PINFOLD_POD
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        - name: PINFOLD_NAMESPACE
          valueFrom:
            fieldRef: {fieldPath: metadata.namespace}
        securityContext:
          allowPrivilegeEscalation: false
          appArmorProfile: {type: Unconfined}
          capabilities:
            add: [DAC_OVERRIDE, SYS_NICE, SYS_PTRACE]
            drop: [ALL]
          privileged: false
          readOnlyRootFilesystem: true
          runAsUser: 0
          seLinuxOptions: {type: spc_t}
          seccompProfile: {type: RuntimeDefault}
        resources:
          requests: {cpu: '0', memory: '0'}
          limits: {memory: 512Mi}
        terminationMessagePolicy: FallbackToLogsOnError
        readinessProbe:
          exec:
            command: [test, -e, /tmp/ready]
          periodSeconds: 5
          timeoutSeconds: 5
        volumeMounts:
        - {name: config, mountPath: /etc/pinfold}
        - {name: tmp, mountPath: /tmp}
        - {name: state, mountPath: /var/lib/pinfold, mountPropagation: HostToContainer}
        - {name: run, mountPath: /run/pinfold, mountPropagation: HostToContainer}
        - {name: cgroup, mountPath: /sys/fs/cgroup, mountPropagation: HostToContainer}
        - {name: systemd, mountPath: /run/systemd, mountPropagation: HostToContainer, readOnly: true}
        - {name: systemd-transient, mountPath: /run/systemd/transient, mountPropagation: HostToContainer}
        - {name: containerd, mountPath: /run/containerd, mountPropagation: HostToContainer}
        - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: HostToContainer}
      volumes:
      - name: kubelet
        hostPath: {path: /var/lib/kubelet}

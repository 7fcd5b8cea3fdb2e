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
        image: localhost/pinfold:0.3.0
        imagePullPolicy: IfNotPresent
        env:
        - name: NODE_NAME
          valueFrom:
            fieldRef: {fieldPath: spec.nodeName}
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
            add: [DAC_OVERRIDE, SYS_PTRACE]
            drop: [ALL]
          privileged: false
          readOnlyRootFilesystem: true
          runAsUser: 0
          seLinuxOptions: {type: spc_t}
          seccompProfile: {type: RuntimeDefault}
        resources:
          requests: {cpu: '0', memory: 64Mi}
          limits: {memory: 256Mi}
        terminationMessagePolicy: FallbackToLogsOnError
        readinessProbe:
          exec:
            command: [test, -e, /tmp/ready]
          periodSeconds: 5
          timeoutSeconds: 5
        volumeMounts:
        - {name: config, mountPath: /etc/pinfold}
        - {name: tmp, mountPath: /tmp}
        - {name: state, mountPath: /var/lib/pinfold}
        - {name: run, mountPath: /run/pinfold}
        - {name: cgroup, mountPath: /sys/fs/cgroup}
        - {name: systemd, mountPath: /run/systemd, readOnly: true}
        - {name: containerd, mountPath: /run/containerd}
        - {name: kubelet, mountPath: /var/lib/kubelet, readOnly: false}

{{- if .Values.cleanup.enabled }}
{{- $phase := include "pinfold.cleanupPhase" . -}}
# Helm waits for a Job, but not for a DaemonSet. This Job completes when every node is released.
apiVersion: batch/v1
kind: Job
metadata:
  name: pinfold-cleanup
  namespace: {{ quote .Release.Namespace }}
  annotations:
    helm.sh/hook: {{ $phase }}
    helm.sh/hook-weight: "2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ add .Values.cleanup.timeoutSeconds 30 }}
  template:
    metadata:
      annotations: {pinfold.dev/tolerate-missing: "true"}
    spec:
      serviceAccountName: pinfold-cleanup
      priorityClassName: pinfold-cleanup
      restartPolicy: Never
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: {{ toJson .Values.cleanup.tolerations }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      {{- with .Values.nodeSelector }}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution: # these nodes have the image
            - weight: 100
              preference:
                matchExpressions:
                  {{- range $key, $value := . }}
                  - {key: {{ quote $key }}, operator: In, values: [{{ quote $value }}]}
                  {{- end }}
      {{- end }}
      containers:
        - name: wait
          args:
            - cleanup
            - wait
            - --namespace={{ .Release.Namespace }}
            - --timeout={{ .Values.cleanup.timeoutSeconds }}
            {{- if eq $phase "pre-delete" }}
            - --delete-agents
            {{- end }}
          {{- include "pinfold.nodeContainer" . | nindent 10 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          {{- include "pinfold.noRequests" . | nindent 10 }}
          volumeMounts: # to raise the pod's CPU weight
            {{- include "pinfold.hostMount" (list "cgroup" "/sys/fs/cgroup" false) | nindent 12 }}
      volumes:
        - {name: cgroup, hostPath: {path: /sys/fs/cgroup}}
{{- end }}

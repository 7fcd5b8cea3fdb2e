{{- if .Values.cleanup.enabled -}}
# Helm waits for a Job, but not for a DaemonSet. This Job completes when every node is released.
apiVersion: batch/v1
kind: Job
metadata:
  name: pinfold-cleanup
  namespace: {{ .Release.Namespace }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ add .Values.cleanup.timeoutSeconds 30 }}
  template:
    metadata:
      annotations: {pinfold.dev/tolerate-missing: "true"}
    spec:
      serviceAccountName: pinfold-cleanup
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
          args: [cleanup, wait, --namespace, {{ quote .Release.Namespace }}, --timeout, {{ quote .Values.cleanup.timeoutSeconds }}]
          {{- include "pinfold.image" . | nindent 10 }}
          {{- include "pinfold.restricted" . | nindent 10 }}
          resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
{{- end }}

{{- with .Values.monitoring.podMonitor }}
{{- if .enabled }}
{{- if not ($.Values.config.metrics).port }}
  {{- fail "monitoring.podMonitor.enabled needs the metrics listener: set config.metrics.port" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: pinfold
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ toJson .labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: pinfold}
  jobLabel: app.kubernetes.io/name
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .interval }}
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
{{- if $.Values.scheduler.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: pinfold-scheduler
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ toJson .labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: pinfold-scheduler}
  jobLabel: app.kubernetes.io/name
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .interval }}
{{- end }}
{{- if $.Values.accountant.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: pinfold-queues
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ toJson .labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: pinfold-queues}
  jobLabel: app.kubernetes.io/name
  podMetricsEndpoints:
    - port: api
      interval: {{ .interval }}
      scheme: https
      tlsConfig:
        serverName: {{ include "pinfold.accountantName" $ }}
        ca: { {{- include "pinfold.accountantCAKind" $ }}: {name: pinfold-queues-ca, key: ca.crt}}
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: pinfold
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ toJson .labels }}
spec: {{- $.Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: pinfold-dashboard
  namespace: {{ .namespace | default $.Release.Namespace | quote }}
  labels: {{ toJson .labels }}
data:
  pinfold.json: {{ $.Files.Get "files/dashboard.json" | quote }}
{{- end }}
{{- end }}

{{- $monitor := (.Values.metrics).podMonitor | default dict }}
{{- if $monitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weft
  namespace: {{ .Release.Namespace }}
  {{- with $monitor.labels }}
  labels: {{ toJson . }}
  {{- end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchExpressions: [{ key: app.kubernetes.io/name, operator: In, values: [weft-lead, weft-agent, weft-netmanager] }]
  podMetricsEndpoints:
    - port: metrics
      # Weft's series have labels such as namespace and service of their own.
      honorLabels: true
      {{- with $monitor.interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}

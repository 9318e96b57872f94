{{- if .Values.criticalPodsQuota }}
# GKE admits pods of these classes only to namespaces with such a quota.
apiVersion: v1
kind: ResourceQuota
metadata: { name: weft-critical-pods, namespace: {{ .Release.Namespace }} }
spec:
  hard: { pods: 1G }
  scopeSelector:
    matchExpressions: [{ scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical] }]
{{- end }}

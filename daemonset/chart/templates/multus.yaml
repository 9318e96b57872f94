{{- with $name := .Values.multusNetwork }}
{{- range $.Values.namespaces }}
---
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata: { name: {{ quote $name }}, namespace: {{ quote . }} }
spec:
  config: {{ dict "cniVersion" "1.0.0" "name" $name "type" "weft-cni" "capabilities" (dict "mac" true) | toJson | squote }}
{{- end }}
{{- end }}

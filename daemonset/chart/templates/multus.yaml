{{- with $name := .Values.multusNetwork }}
{{- if or (include "weft.isClusterWide" $) $.Values.attachByDefault }}
{{- fail "multusNetwork needs a list as namespaces, and attachByDefault=false: with Multus each pod names a network that the chart makes in its namespace" }}
{{- end }}
{{- range include "weft.listedNamespaces" $ | fromJsonArray }}
---
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata:
  name: {{ quote $name }}
  namespace: {{ quote . }}
  # Multus starts no pod that names a missing network.
  annotations: { helm.sh/resource-policy: keep }
spec:
  config: {{ dict "cniVersion" "1.0.0" "name" $name "type" "weft-cni" "capabilities" (dict "mac" true) | toJson | squote }}
{{- end }}
{{- end }}

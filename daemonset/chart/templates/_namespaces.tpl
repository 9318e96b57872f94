{{- /* Not empty if the value namespaces is all or a selector. The agent's rights are then bound cluster-wide. */}}
{{- define "weft.isClusterWide" }}
{{- if or (kindIs "string" .Values.namespaces) (kindIs "map" .Values.namespaces) }}true{{ end }}
{{- end }}

{{- /* As JSON: the value namespaces if it is a list, and else an empty list. Its default is here: in values.yaml, a list would make Helm
warn that it skips a selector. */}}
{{- define "weft.listedNamespaces" }}
{{- $value := ternary .Values.namespaces (list "default") (hasKey .Values "namespaces") }}
{{- ternary $value list (kindIs "slice" $value) | toJson }}
{{- end }}

{{- /* As JSON: the leads' --share options. A lead that joins keeps those of the mesh, unless it is given others. */}}
{{- define "weft.shares" }}
{{- if hasKey .Values.leads "share" }}
{{- .Values.leads.share | default list | toJson }}
{{- else if .Values.join }}
{{- list | toJson }}
{{- else if include "weft.isClusterWide" . }}
{{- list "*" | toJson }}
{{- else }}
{{- include "weft.listedNamespaces" . }}
{{- end }}
{{- end }}

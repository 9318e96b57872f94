{{- /*
After helm upgrade --reuse-values, the values of an older chart lack every newer one. So each default here repeats values.yaml.
*/}}

{{- /* The fields of a pod's spec that place it and pull its image. Arguments: the root, the part's values, their defaults. */}}
{{- define "weft.placement" }}
{{- $root := index . 0 }}
{{- $part := index . 1 | default dict }}
{{- $defaults := index . 2 -}}
nodeSelector: {{ merge (dict) ($part.nodeSelector | default dict) (dict "kubernetes.io/os" "linux") | toJson }}
{{- with dig "tolerations" $defaults.tolerations $part }}
tolerations: {{ toJson . }}
{{- end }}
{{- with dig "priorityClassName" $defaults.priorityClassName $part }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{- /* Jobs run where the agent may run. */}}
{{- define "weft.jobPlacement" }}
{{- include "weft.placement" (list . (pick (.Values.agent | default dict) "nodeSelector" "tolerations") dict) }}
{{- end }}

{{- /* Both DaemonSets run on the same nodes. Virtual nodes have no kernel to run them on. */}}
{{- define "weft.nodePlacement" }}
{{- $defaults := dict "priorityClassName" "system-node-critical" "tolerations" (list (dict "operator" "Exists")) }}
{{- include "weft.placement" (list . .Values.node $defaults) }}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions:
            - { key: type, operator: NotIn, values: [virtual-kubelet] }
            - { key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate] }
{{- end }}

{{- /* The agent leaves a dead node after seconds instead of five minutes, unless the values name that taint. */}}
{{- define "weft.agentPlacement" }}
{{- $part := .Values.agent | default dict | deepCopy }}
{{- $given := $part.tolerations | default list }}
{{- $keys := list }}
{{- range $given }}
{{- $keys = append $keys .key }}
{{- end }}
{{- $short := list }}
{{- range $key := list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" }}
{{- if not (has $key $keys) }}
{{- $short = append $short (dict "key" $key "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 10) }}
{{- end }}
{{- end }}
{{- $_ := set $part "tolerations" (concat $short $given) }}
{{- include "weft.placement" (list . $part (dict "priorityClassName" "system-cluster-critical")) }}
{{- end }}

{{- /* Not empty if the pods serve metrics. */}}
{{- define "weft.hasMetrics" }}
{{- if or (.Values.metrics).enabled ((.Values.metrics).podMonitor).enabled }}true{{ end }}
{{- end }}

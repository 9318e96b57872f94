{{- /*
The node port at the ExternalIP addresses of the first ready node that has any, each with a comma behind it. A pod's own fields
hold only its node's internal address. Without an API server, as in helm template, the result is empty.
*/}}
{{- define "weft.externalNodePorts" }}
{{- $found := "" }}
{{- range $node := (lookup "v1" "Node" "" "").items }}
{{- $isReady := false }}
{{- range ($node.status).conditions }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- $isExcluded := hasKey ($node.metadata.labels | default dict) "node.kubernetes.io/exclude-from-external-load-balancers" }}
{{- if and $isReady (not $isExcluded) (not $found) }}
{{- range $node.status.addresses }}
{{- if eq .type "ExternalIP" }}
{{- $host := ternary (printf "[%s]" .address) .address (contains ":" .address) }}
{{- $found = printf "%s%s:%d," $found $host (int $.Values.leads.nodePort) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $found }}
{{- end }}

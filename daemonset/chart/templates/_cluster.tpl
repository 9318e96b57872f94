{{- /* Not empty if Helm renders for a cluster that it can read. helm template and Argo CD do not. */}}
{{- define "weft.isConnected" }}
{{- if lookup "v1" "Service" "default" "kubernetes" }}true{{ end }}
{{- end }}

{{- /* As JSON: the address to listen on (any), and the printf format that makes an address of the cluster a host (host). */}}
{{- define "weft.family" }}
{{- $family := .Values.ipFamily }}
{{- if not $family }}
{{- $family = lookup "v1" "Service" "default" "kubernetes" | dig "spec" "ipFamilies" (list "IPv4") | first }}
{{- end }}
{{- ternary (dict "any" "[::]" "host" "[%s]") (dict "any" "0.0.0.0" "host" "%s") (eq $family "IPv6") | toJson }}
{{- end }}

{{- /* As JSON: the values that only the first install reads. A joined cluster has its name from the join string. */}}
{{- define "weft.fixedValues" }}
{{- if .Values.join }}
{{- dict "join" "set" | toJson }}
{{- else }}
{{- $leads := .Values.leads }}
{{- dict "join" "empty" "cluster" .Values.cluster "leads.count" (toString $leads.count) "leads.lease" $leads.lease "leads.prefix4" $leads.prefix4 | toJson }}
{{- end }}
{{- end }}

{{- /* Not empty if Helm sees at most one node for agents. A disruption budget would block its drain for ever. */}}
{{- define "weft.hasOneAgentNode" }}
{{- if include "weft.isConnected" . }}
{{- $agent := .Values.agent | default dict }}
{{- $tolerated := list }}
{{- range $agent.tolerations }}
{{- $tolerated = append $tolerated (.key | default "*") }}
{{- end }}
{{- $count := 0 }}
{{- range $node := (lookup "v1" "Node" "" "").items }}
{{- $fits := true }}
{{- range $key, $value := $agent.nodeSelector }}
{{- if ne (dig "metadata" "labels" $key "" $node) $value }}{{ $fits = false }}{{ end }}
{{- end }}
{{- range dig "spec" "taints" list $node }}
{{- /* Kubernetes' own taints pass, as that of a cordoned node does. */}}
{{- if not (or (eq .effect "PreferNoSchedule") (hasPrefix "node.kubernetes.io/" .key) (has .key $tolerated) (has "*" $tolerated)) }}{{ $fits = false }}{{ end }}
{{- end }}
{{- if $fits }}{{ $count = add1 $count }}{{ end }}
{{- end }}
{{- if lt (int $count) 2 }}true{{ end }}
{{- end }}
{{- end }}

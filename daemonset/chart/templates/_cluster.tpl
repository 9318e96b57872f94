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

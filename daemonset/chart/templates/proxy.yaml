{{- /* After helm upgrade --reuse-values, the values of an older chart lack "proxy". */}}
{{- with (.Values.proxy).httpsProxy }}
# The URL may hold a password.
apiVersion: v1
kind: Secret
metadata: { name: weft-proxy, namespace: {{ $.Release.Namespace }} }
stringData: { url: {{ quote . }} }
{{- end }}

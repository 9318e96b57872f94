{{- $namespace := .Release.Namespace }}
{{- $wanted := dig "portForwarder" "auto" .Values.node | toString }}
{{- if eq $wanted "auto" }}
{{- $wanted = lookup "v1" "ConfigMap" "kube-system" "cilium-config" | dig "data" "kube-proxy-replacement" "" }}
{{- end }}
{{- if has $wanted (list "true" "strict") }}
# The endpoints of published ports, where kube-proxy does not carry them to the VIPs.
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-ports, namespace: {{ $namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: weft-ports, namespace: {{ $namespace }} }
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [weft-ports], verbs: [list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-ports, namespace: {{ $namespace }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft-ports }
subjects: [{ kind: ServiceAccount, name: weft-ports, namespace: {{ $namespace }} }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: weft-ports, namespace: {{ $namespace }} }
spec:
  minReadySeconds: 5
  selector: { matchLabels: { app.kubernetes.io/name: weft-ports } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weft-ports }
    spec:
      serviceAccountName: weft-ports
      hostNetwork: true
      terminationGracePeriodSeconds: 15
      {{- include "weft.nodePlacement" . | nindent 6 }}
      containers:
        - name: ports
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [weft, kubernetes, forward]
          # It exits if a port is taken.
          startupProbe: { exec: { command: [sh, -c, ":"] }, initialDelaySeconds: 3, periodSeconds: 2, timeoutSeconds: 5 }
          # The agent, which the same upgrade restarts, takes it out of the Services meanwhile.
          lifecycle: { preStop: { sleep: { seconds: 14 } } }
          resources: {{ .Values.node.tunnelResources | toJson }}
          # NET_RAW: a socket's mark tells a sticky VIP of the visitor.
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL], add: [NET_RAW] }, seccompProfile: { type: RuntimeDefault } }
{{- end }}

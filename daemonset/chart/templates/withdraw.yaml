{{- /*
After an upgrade that took namespaces off the list, or went back to a list: the agent has lost the right to clean up there.
With all or a selector it keeps that right, and needs no hook.
*/}}
{{- $listed := include "weft.listedNamespaces" . | fromJsonArray }}
{{- $closed := list }}
{{- $wasClusterWide := false }}
{{- if not (include "weft.isClusterWide" .) }}
{{- range list "weft-withdraw" "weft-closed" }}
{{- if lookup "rbac.authorization.k8s.io/v1" "ClusterRoleBinding" "" . }}
{{- $wasClusterWide = true }}
{{- end }}
{{- end }}
{{- range (lookup "rbac.authorization.k8s.io/v1" "RoleBinding" "" "").items }}
{{- if and (has .metadata.name (list "weft-withdraw" "weft-closed")) (not (has .metadata.namespace $listed)) }}
{{- $closed = append $closed .metadata.namespace }}
{{- end }}
{{- end }}
{{- end }}
{{- if $wasClusterWide }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weft-closed
  annotations: { helm.sh/hook: post-upgrade, helm.sh/hook-weight: "-1", helm.sh/hook-delete-policy: "before-hook-creation,hook-succeeded" }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-withdraw }
subjects: [{ kind: ServiceAccount, name: weft-leave, namespace: {{ .Release.Namespace }} }]
{{- end }}
{{- range uniq $closed }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weft-closed
  namespace: {{ quote . }}
  annotations: { helm.sh/hook: post-upgrade, helm.sh/hook-weight: "-1", helm.sh/hook-delete-policy: "before-hook-creation,hook-succeeded" }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-withdraw }
subjects: [{ kind: ServiceAccount, name: weft-leave, namespace: {{ $.Release.Namespace }} }]
{{- end }}
{{- if or $closed $wasClusterWide }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: weft-withdraw
  namespace: {{ .Release.Namespace }}
  annotations: { helm.sh/hook: post-upgrade, helm.sh/hook-delete-policy: "before-hook-creation,hook-succeeded" }
spec:
  backoffLimit: 2
  template:
    metadata: { labels: { app.kubernetes.io/name: weft-withdraw } }
    spec:
      restartPolicy: Never
      serviceAccountName: weft-leave
      {{- include "weft.jobPlacement" . | nindent 6 }}
      containers:
        - name: withdraw
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          {{- if $wasClusterWide }}
          command: [weft, kubernetes, withdraw, --all{{ range $listed }}, --except={{ . }}{{ end }}]
          {{- else }}
          command: [weft, kubernetes, withdraw{{ range uniq $closed }}, --closed={{ . }}{{ end }}]
          {{- end }}
          resources: {{ .Values.jobResources | default dict | toJson }}
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }
{{- end }}

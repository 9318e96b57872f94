{{- /* Before an uninstall: nodes and pods get back what they had. */}}
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-leave, namespace: {{ .Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: weft-leave, namespace: {{ .Release.Namespace }} }
rules:
  - { apiGroups: [apps], resources: [daemonsets], resourceNames: [weft-netmanager], verbs: [get, patch] }
  - { apiGroups: [apps], resources: [deployments], resourceNames: [weft-agent], verbs: [get, delete] }
  - { apiGroups: [""], resources: [pods], verbs: [list] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [weft-lead-start, weft-agent-session], verbs: [get] }
  {{- if .Values.leads.advertise }}
  # The lead leaves its group first.
  - { apiGroups: [""], resources: [secrets], resourceNames: [weft-authority, weft-admin], verbs: [get] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [weft-lead-start], verbs: [patch] }
  - { apiGroups: [apps], resources: [statefulsets], resourceNames: [weft-lead], verbs: [get] }
  - { apiGroups: [batch], resources: [jobs], verbs: [deletecollection] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-leave, namespace: {{ .Release.Namespace }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft-leave }
subjects: [{ kind: ServiceAccount, name: weft-leave, namespace: {{ .Release.Namespace }} }]
---
# Nodes that are not ready are not waited for, and all lose Weft's label and taint.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: weft-leave }
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [list, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: weft-leave }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-leave }
subjects: [{ kind: ServiceAccount, name: weft-leave, namespace: {{ .Release.Namespace }} }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: weft-withdraw }
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, patch, delete] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, delete] }
  - { apiGroups: [weft.dev], resources: [meshapplications], verbs: [list, patch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports], verbs: [list] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports/status], verbs: [patch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [list, delete] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], resourceNames: [weft-no-egress], verbs: [get, delete] }
  {{- if .Values.multusNetwork }}
  - { apiGroups: [apps], resources: [deployments, statefulsets, daemonsets], verbs: [list] }
  - { apiGroups: [batch], resources: [cronjobs], verbs: [list] }
  {{- end }}
  # Only a cluster-wide binding grants this.
  - { apiGroups: [""], resources: [namespaces], verbs: [list] }
{{- if include "weft.isClusterWide" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: weft-withdraw }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-withdraw }
subjects: [{ kind: ServiceAccount, name: weft-leave, namespace: {{ .Release.Namespace }} }]
{{- end }}
{{- range include "weft.listedNamespaces" . | fromJsonArray }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-withdraw, namespace: {{ quote . }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-withdraw }
subjects: [{ kind: ServiceAccount, name: weft-leave, namespace: {{ $.Release.Namespace }} }]
{{- end }}
{{- /* kubectl knows no hooks: it would run the Job at once. */}}
{{- if or (eq (toString .Values.uninstallHook) "always") (include "weft.isConnected" .) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: weft-leave
  namespace: {{ .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-delete
    # Under Multus its log names workloads to change, and not every Helm prints it.
    helm.sh/hook-delete-policy: before-hook-creation{{ if not .Values.multusNetwork }},hook-succeeded{{ end }}
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  backoffLimit: 2
  template:
    metadata: { labels: { app.kubernetes.io/name: weft-leave } }
    spec:
      # A failed pod stays, with its log.
      restartPolicy: Never
      serviceAccountName: weft-leave
      # It must start even if the plugin keeps other pods from starting.
      hostNetwork: true
      {{- include "weft.jobPlacement" . | nindent 6 }}
      containers:
        - name: leave
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [weft, kubernetes, leave, --namespace={{ .Release.Namespace }}{{ if include "weft.isClusterWide" . }}, --all{{ end }}{{ range include "weft.listedNamespaces" . | fromJsonArray }}, --open={{ . }}{{ end }}{{ with .Values.multusNetwork }}, --network={{ . }}{{ end }}{{ if .Values.leads.advertise }}, --lead{{ end }}]
          resources: {{ .Values.jobResources | default dict | toJson }}
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }
{{- end }}
{{- if and (not .Values.leads.advertise) (include "weft.isConnected" .) }}
---
# Helm runs the hooks of the revision that it goes back to. A later one may have added a lead.
apiVersion: batch/v1
kind: Job
metadata:
  name: weft-roll-back
  namespace: {{ .Release.Namespace }}
  annotations: { helm.sh/hook: pre-rollback, helm.sh/hook-delete-policy: "before-hook-creation,hook-succeeded", helm.sh/hook-output-log-policy: hook-failed }
spec:
  backoffLimit: 0
  template:
    metadata: { labels: { app.kubernetes.io/name: weft-roll-back } }
    spec:
      restartPolicy: Never
      serviceAccountName: weft-leave
      # A rollback may be the way out of a plugin that keeps other pods from starting.
      hostNetwork: true
      {{- include "weft.jobPlacement" . | nindent 6 }}
      containers:
        - name: roll-back
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [weft, kubernetes, roll-back, --namespace={{ .Release.Namespace }}{{ if not .Values.join }}, --founder{{ end }}]
          resources: {{ .Values.jobResources | default dict | toJson }}
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }
{{- end }}

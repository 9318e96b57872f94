{{- /* Makes the certificates, once; what is there stays. With leads.advertise it also makes the lead a member. */}}
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-init, namespace: {{ .Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: weft-init, namespace: {{ .Release.Namespace }} }
rules:
  - { apiGroups: [""], resources: [secrets, configmaps], verbs: [get, create] }
  {{- if .Values.leads.advertise }}
  - { apiGroups: [""], resources: [configmaps], resourceNames: [weft-lead-start], verbs: [patch] }
  - { apiGroups: [""], resources: [pods], resourceNames: [weft-lead-0], verbs: [patch, delete] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-init, namespace: {{ .Release.Namespace }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft-init }
subjects: [{ kind: ServiceAccount, name: weft-init, namespace: {{ .Release.Namespace }} }]
---
{{- if .Values.join }}
apiVersion: v1
kind: Secret
metadata: { name: weft-join, namespace: {{ .Release.Namespace }} }
stringData: { join: {{ .Values.join | quote }} }
---
{{- end }}
{{- /* A Job cannot be changed, so each spec has its own name. The revision alone does not do: helm template always says 1. */}}
{{- $spec := include "weft.initSpec" . }}
apiVersion: batch/v1
kind: Job
metadata:
  name: weft-init-{{ .Release.Revision }}-{{ print $spec .Values.join | sha256sum | trunc 10 }}
  namespace: {{ .Release.Namespace }}
  labels: { app.kubernetes.io/name: weft-init }
  {{- if .Values.leads.advertise }}
  # Argo CD runs it at each sync, as Helm does at each upgrade: it adds a lead that is no member.
  annotations: { argocd.argoproj.io/sync-options: "Force=true,Replace=true" }
  {{- end }}
spec:
  {{- $spec | nindent 2 }}

{{- define "weft.initSpec" -}}
backoffLimit: 20
template:
  metadata: { labels: { app.kubernetes.io/name: weft-init } }
  spec:
    restartPolicy: OnFailure
    {{- if .Values.leads.advertise }}
    # It must not change the membership beside its successor.
    terminationGracePeriodSeconds: 1
    {{- end }}
    serviceAccountName: weft-init
    {{- include "weft.jobPlacement" . | nindent 4 }}
    containers:
      - name: init
        image: {{ .Values.image }}
        imagePullPolicy: {{ .Values.imagePullPolicy }}
        command:
          - weft
          - kubernetes
          {{- if .Values.join }}
          - join
          - --string=/join/join
          {{- else }}
          - init
          - --prefix4={{ .Values.leads.prefix4 }}
          {{- range $number := until (int (include "weft.leadCount" .)) }}
          - --lead=weft-lead-{{ $number }}
          {{- end }}
          {{- end }}
          - --cluster={{ .Values.cluster }}
          {{- with .Values.leads.advertise }}
          - {{ print "--advertise=" . | quote }}
          {{- end }}
          - --namespace={{ .Release.Namespace }}
        terminationMessagePolicy: FallbackToLogsOnError
        resources: {{ .Values.jobResources | default dict | toJson }}
        securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }
        {{- if .Values.join }}
        {{- with include "weft.proxyEnv" . }}
        env: {{- nindent 10 . }}
        {{- end }}
        volumeMounts: [{ name: join, mountPath: /join, readOnly: true }]
    volumes: [{ name: join, secret: { secretName: weft-join } }]
    {{- end }}
{{- end }}

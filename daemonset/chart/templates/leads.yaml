{{- $count := include "weft.leadCount" . | int }}
{{- if $count }}
{{- $namespace := .Release.Namespace }}
{{- $advertise := .Values.leads.advertise | default "" }}
{{- $first := include "weft.leadName" . }}
{{- $family := include "weft.family" . | fromJson }}
{{- $hasMetrics := include "weft.hasMetrics" . }}
{{- $addresses := .Values.leads.addresses | default list | compact }}
{{- /* After helm upgrade --reuse-values, the values of an older chart lack "relay" and "resources". */}}
{{- $relay := .Values.leads.relay | default dict }}
{{- $console := .Values.leads.console | default dict }}
{{- if and (not $console.hosts) (or $console.oidc $console.tlsSecret) }}
{{- fail "leads.console.hosts is empty, so there is no console: give the host name at which browsers reach it" }}
{{- end }}
{{- if $console.hosts }}
apiVersion: v1
kind: Service
metadata: { name: weft-console, namespace: {{ $namespace }} }
spec:
  selector: { app.kubernetes.io/name: weft-lead }
  type: {{ $console.expose | default "ClusterIP" }}
  ports: [{ name: https, port: 443, targetPort: console, appProtocol: https }]
---
{{- with $console.oidc }}
apiVersion: v1
kind: ConfigMap
metadata: { name: weft-oidc, namespace: {{ $namespace }} }
data: { oidc.yaml: {{ toJson . | quote }} }
---
{{- end }}
{{- end }}
# Any lead, for agents and users.
apiVersion: v1
kind: Service
metadata: { name: weft-leads, namespace: {{ $namespace }} }
spec:
  {{- if $advertise }}
  selector: { app.kubernetes.io/name: weft-lead, statefulset.kubernetes.io/pod-name: weft-lead-0 }
  # The lead gets ready only once the others have reached it here.
  publishNotReadyAddresses: true
  {{- else }}
  selector: { app.kubernetes.io/name: weft-lead }
  {{- end }}
  type: {{ .Values.leads.expose }}
  {{- if eq $family.any "[::]" }}
  # Clusters without IPv6 can join a dual-stack one.
  ipFamilyPolicy: PreferDualStack
  {{- end }}
  {{- if eq .Values.leads.expose "NodePort" }}
  ports: [{ name: weft, port: 7000, nodePort: {{ .Values.leads.nodePort }} }]
  {{- else }}
  ports: [{ name: weft, port: 7000 }]
  {{- end }}
---
# Each lead by its name, also before it is ready: they find each other so.
apiVersion: v1
kind: Service
metadata: { name: weft-lead, namespace: {{ $namespace }} }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: weft-lead }
  ports: [{ name: weft, port: 7000 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: weft-lead, namespace: {{ $namespace }} }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app.kubernetes.io/name: weft-lead } }
---
# Outside of the pods' template, so that setting leads.advertise restarts no lead.
apiVersion: v1
kind: ConfigMap
metadata: { name: weft-lead, namespace: {{ $namespace }} }
data:
  advertise: {{ quote $advertise }}
  {{- if not .Values.join }}
  {{- $peers := list }}
  {{- range $number := until $count }}
  {{- $peers = append $peers (printf "weft-lead-%d=%s" $number ($advertise | default (printf "weft-lead-%d.weft-lead.%s.svc:7000" $number $namespace))) }}
  {{- end }}
  START: {{ print "--peer=" (join "," $peers) | quote }}
  {{- end }}
---
{{- $running := lookup "apps/v1" "StatefulSet" $namespace "weft-lead" | dig "spec" "replicas" 0 | int }}
{{- if and $advertise (not .Values.join) (or (gt $running 1) (not (include "weft.isConnected" .))) }}
{{- /* A hook runs before the release's own objects exist or are repaired, so it brings its rights along. */}}
{{- $hook := `{ helm.sh/hook: pre-upgrade, helm.sh/hook-weight: "-1", helm.sh/hook-delete-policy: "before-hook-creation,hook-succeeded" }` }}
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-shrink, namespace: {{ $namespace }}, annotations: {{ $hook }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: weft-shrink, namespace: {{ $namespace }}, annotations: {{ $hook }} }
rules: [{ apiGroups: [apps], resources: [statefulsets], resourceNames: [weft-lead], verbs: [get] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-shrink, namespace: {{ $namespace }}, annotations: {{ $hook }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft-shrink }
subjects: [{ kind: ServiceAccount, name: weft-shrink, namespace: {{ $namespace }} }]
---
# The further leads leave the group before their pods stop.
apiVersion: batch/v1
kind: Job
metadata:
  name: weft-shrink
  namespace: {{ $namespace }}
  annotations: { helm.sh/hook: pre-upgrade, helm.sh/hook-delete-policy: "before-hook-creation,hook-succeeded", helm.sh/hook-output-log-policy: hook-failed }
spec:
  backoffLimit: 0
  template:
    metadata: { labels: { app.kubernetes.io/name: weft-shrink } }
    spec:
      restartPolicy: Never
      serviceAccountName: weft-shrink
      # The upgrade may be the way out of a plugin that keeps other pods from starting.
      hostNetwork: true
      {{- include "weft.jobPlacement" . | nindent 6 }}
      containers:
        - name: shrink
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [weft, kubernetes, shrink, --namespace={{ $namespace }}, --credentials=/etc/weft/admin]
          resources: {{ .Values.jobResources | default dict | toJson }}
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }
          volumeMounts: [{ name: admin, mountPath: /etc/weft/admin, readOnly: true }]
      volumes: [{ name: admin, secret: { secretName: weft-admin, defaultMode: 0400, optional: true } }]
---
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: weft-lead, namespace: {{ $namespace }} }
spec:
  serviceName: weft-lead
  replicas: {{ $count }}
  # A new group needs all of them at once.
  podManagementPolicy: Parallel
  # A replaced lead catches up before the next one goes.
  minReadySeconds: 5
  selector: { matchLabels: { app.kubernetes.io/name: weft-lead } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weft-lead }
      {{- with $console.oidc }}
      annotations: { checksum/oidc: {{ toJson (list . $.Values.proxy) | sha256sum | trunc 10 | quote }} }
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- include "weft.placement" (list . .Values.leads (dict "priorityClassName" "system-cluster-critical")) | nindent 6 }}
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app.kubernetes.io/name: weft-lead } }
      containers:
        - name: lead
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          # START founds or joins the group. The init Job's ConfigMap comes last, and wins.
          envFrom:
            - configMapRef: { name: weft-lead }
            - configMapRef: { name: weft-lead-start, optional: {{ empty .Values.join }} }
          env:
            {{- if .Values.join }}
            - { name: NAME, value: {{ quote $first }} }
            {{- else }}
            - { name: NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- end }}
            - { name: POD, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            # For kubectl exec: weft get clusters
            - { name: WEFT_LEAD, value: "127.0.0.1:7000" }
            - { name: WEFT_CREDENTIALS, value: /etc/weft/admin }
            {{- if $addresses }}
            - { name: WEFT_LEADS_OUTSIDE, value: {{ join "," $addresses | quote }} }
            {{- else if eq .Values.leads.expose "NodePort" }}
            - { name: HOST, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: WEFT_LEADS_OUTSIDE, value: "{{ include "weft.externalNodePorts" . }}{{ printf $family.host "$(HOST)" }}:{{ .Values.leads.nodePort }}" }
            {{- end }}
            - name: WEFT_TLS_SAN
              value: nodes/{{ .Values.cluster }},weft-leads.{{ $namespace }},weft-leads.{{ $namespace }}.svc,weft-leads.{{ $namespace }}.svc.cluster.local
                {{- if or $addresses (eq .Values.leads.expose "NodePort") }},$(WEFT_LEADS_OUTSIDE){{ end }}
            {{- if and $console.oidc (.Values.proxy).httpsProxy }}
            {{- include "weft.proxyEnv" . | trim | nindent 12 }}
            {{- end }}
          command:
            - weft
            - lead
            - --name=$(NAME)
            - --data=/var/lib/weft
            - --credentials=/etc/weft/leads/$(NAME)
            - --mesh=/etc/weft/leads/$(NAME)/mesh.json
            - --listen={{ $family.any }}:7000
            - --health={{ $family.any }}:7002
            # Its name may still lead to its last pod.
            - --advertise={{ printf $family.host "$(POD)" }}:7000
            - --advertise-file=/etc/weft/lead/advertise
            - --pod-cluster={{ .Values.cluster }}
            {{- if $hasMetrics }}
            - --metrics={{ $family.any }}:9101
            {{- end }}
            {{- if $console.hosts }}
            - --listen-tokens={{ $family.any }}:8443
            {{- end }}
            {{- range $console.hosts }}
            - --console-host={{ . }}
            {{- end }}
            {{- if $console.tlsSecret }}
            - --console-cert=/etc/weft/console/tls.crt
            - --console-key=/etc/weft/console/tls.key
            {{- end }}
            {{- if $console.oidc }}
            - --oidc=/etc/weft/oidc/oidc.yaml
            {{- end }}
            - --lease={{ .Values.leads.lease }}
            {{- if not (dig "enabled" true $relay) }}
            - --no-relay
            {{- else }}
            {{- with $relay.rate }}
            - --relay-rate={{ . }}
            {{- end }}
            {{- with $relay.nodeRate }}
            - --relay-node-rate={{ . }}
            {{- end }}
            {{- end }}
            {{- range include "weft.shares" . | fromJsonArray }}
            - --share={{ . }}
            {{- end }}
            {{- if and .Values.join (not (hasKey .Values.leads "share")) }}
            - --keep-shares
            {{- else if not (hasKey .Values.leads "share") }}
            - --share-only-with={{ .Values.cluster }}
            {{- end }}
            - $(START)
          ports:
            - { name: weft, containerPort: 7000 }
            - { name: health, containerPort: 7002 }
            {{- if $console.hosts }}
            - { name: console, containerPort: 8443 }
            {{- end }}
            {{- if $hasMetrics }}
            - { name: metrics, containerPort: 9101 }
            {{- end }}
          # It serves on until kube-proxy sends no new connection here.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          # The disruption budget lets the next lead go only once this one is back in the group.
          readinessProbe: { httpGet: { port: health, path: /readyz }, periodSeconds: 2, timeoutSeconds: 2 }
          resources: {{ .Values.leads.resources | default (dict "requests" (dict "cpu" "100m" "memory" "128Mi")) | toJson }}
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }
          volumeMounts:
            - { name: data, mountPath: /var/lib/weft }
            # No subPath: the kubelet would not bring renewed files there.
            - { name: credentials, mountPath: /etc/weft/leads, readOnly: true }
            - { name: admin, mountPath: /etc/weft/admin, readOnly: true }
            - { name: settings, mountPath: /etc/weft/lead, readOnly: true }
            {{- if $console.tlsSecret }}
            - { name: console, mountPath: /etc/weft/console, readOnly: true }
            {{- end }}
            {{- if $console.oidc }}
            - { name: oidc, mountPath: /etc/weft/oidc, readOnly: true }
            {{- end }}
      volumes:
        {{- with $console.tlsSecret }}
        - { name: console, secret: { secretName: {{ quote . }}, defaultMode: 0400 } }
        {{- end }}
        {{- if $console.oidc }}
        - name: oidc
          projected:
            defaultMode: 0400
            sources:
              - configMap: { name: weft-oidc }
              {{- with $console.oidcSecret }}
              - secret: { name: {{ quote . }} }
              {{- end }}
        {{- end }}
        - { name: settings, configMap: { name: weft-lead } }
        - name: credentials
          projected:
            defaultMode: 0400
            sources:
              {{- $files := list "tls.crt" "tls.key" "issuer.crt" "issuer.key" }}
              {{- range $name := .Values.join | empty | ternary (list $first "weft-lead-1" "weft-lead-2" "weft-lead-3" "weft-lead-4") (list $first) }}
              - secret:
                  name: weft-leads
                  optional: {{ ne $name $first }}
                  items:
                    {{- range $files }}
                    - { key: "{{ $name }}.{{ . }}", path: "{{ $name }}/{{ . }}" }
                    {{- end }}
                    - { key: ca.crt, path: "{{ $name }}/ca.crt" }
                    - { key: mesh.json, path: "{{ $name }}/mesh.json" }
              # The Secret of an older install lacks it until weft-renew has renewed the lead.
              - secret: { name: weft-leads, optional: true, items: [{ key: "{{ $name }}.backup.key", path: "{{ $name }}/backup.key" }] }
              {{- end }}
        - { name: admin, secret: { secretName: weft-admin, defaultMode: 0400 } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.leads.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.leads.storage.size }} } }
{{- end }}

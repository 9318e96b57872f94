{{- $namespace := .Release.Namespace }}
{{- $family := include "weft.family" . | fromJson }}
{{- $replicas := (.Values.agent).replicas | default 2 | int }}
{{- $hasMetrics := include "weft.hasMetrics" . }}
{{- $logins := ternary .Values.imagePullSecrets list (eq (toString .Values.copyImagePullSecrets) "true") }}
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-agent, namespace: {{ $namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: weft-agent }
rules:
  - { apiGroups: [""], resources: [namespaces, nodes, pods, services], verbs: [list, watch] }
  # For Weft's label and taint, to which the policy weft-node-label limits it.
  - { apiGroups: [""], resources: [nodes], verbs: [patch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [endpoints], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch] }
  # Everywhere: an object in a closed namespace is told so, and loses its finalizer.
  - { apiGroups: [weft.dev], resources: [meshapplications], verbs: [list, watch, patch] }
  - { apiGroups: [weft.dev], resources: [meshapplications/status], verbs: [patch] }
  # An object that is deleted with its CRD ends no application.
  - { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], resourceNames: [meshapplications.weft.dev], verbs: [get] }
  # The Multi-Cluster Services API, whose CRDs are optional. Everywhere, since a closed namespace loses Weft's imports.
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports], verbs: [list, watch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports/status], verbs: [patch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [list, watch, delete] }
  - { apiGroups: [events.k8s.io], resources: [events], verbs: [create] }
  # Pulls, failed sandboxes and the decisions of node autoscalers.
  - { apiGroups: [""], resources: [events], verbs: [list, watch] }
  - { apiGroups: [apps], resources: [deployments, replicasets, statefulsets], verbs: [list, watch] }
  - { apiGroups: [batch], resources: [jobs], verbs: [list, watch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, watch] }
  - { apiGroups: [autoscaling], resources: [horizontalpodautoscalers], verbs: [list, watch] }
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  # weft kubernetes check, which the agent repeats.
  - { apiGroups: [apps], resources: [daemonsets], verbs: [list] }
  - { apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [list] }
  - { apiGroups: [crd.projectcalico.org, projectcalico.org], resources: [ippools], verbs: [list] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [cilium-config], verbs: [list] }
  # Policies that do not apply to net1, to warn of them.
  - { apiGroups: [cilium.io], resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies], verbs: [list] }
  - { apiGroups: [crd.projectcalico.org, projectcalico.org], resources: [networkpolicies, globalnetworkpolicies], verbs: [list] }
  - { apiGroups: [networking.k8s.aws], resources: [applicationnetworkpolicies, clusternetworkpolicies], verbs: [list] }
  - { apiGroups: [crd.antrea.io], resources: [networkpolicies, clusternetworkpolicies], verbs: [list] }
  - { apiGroups: [policy.networking.k8s.io], resources: [adminnetworkpolicies, baselineadminnetworkpolicies, clusternetworkpolicies], verbs: [list] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: weft-agent }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-agent }
subjects: [{ kind: ServiceAccount, name: weft-agent, namespace: {{ $namespace }} }]
---
# Its session, so that the leads know its next pod for the same agent, and its renewed certificate.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: weft-agent, namespace: {{ $namespace }} }
rules:
  - { apiGroups: [""], resources: [configmaps], verbs: [create] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [weft-agent-session, weft-ports], verbs: [get, patch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [weft-agent], verbs: [patch] }
  # The election, and the endpoint of the winner.
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [weft-agent, weft-agent-standby], verbs: [get, list, watch, update, patch] }
  # OpenShift demands the second for a slice with a pod's address.
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices, endpointslices/restricted], verbs: [create] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], resourceNames: [weft-agent-active], verbs: [patch, delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-agent, namespace: {{ $namespace }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft-agent }
subjects: [{ kind: ServiceAccount, name: weft-agent, namespace: {{ $namespace }} }]
---
# The rights to write: bound in each listed namespace, or cluster-wide for all and for a selector.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: weft-services }
rules:
  - { apiGroups: [apps], resources: [deployments, statefulsets], verbs: [get, create, patch, delete] }
  - { apiGroups: [batch], resources: [jobs], verbs: [get, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, create, patch, delete] }
  # Pods that asked for net1 and started before their node had Weft.
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create] }
  # Older versions during an update.
  - { apiGroups: [apps], resources: [replicasets], verbs: [create, patch, delete] }
  # Pods are created only as dry runs, before one is ended for its successor.
  - { apiGroups: [""], resources: [pods], verbs: [get, create, patch, delete] }
  - { apiGroups: [""], resources: [secrets], verbs: [create, patch] }
  - { apiGroups: [""], resources: [services], verbs: [create, patch, delete] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [create, patch, delete] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [create, patch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports/status], verbs: [patch] }
  # For kube-dns, which reads no slices.
  - { apiGroups: [""], resources: [endpoints], verbs: [create, patch] }
  # The warnings that a passed check of an image leaves.
  - { apiGroups: [""], resources: [events], verbs: [delete] }
  - { apiGroups: [""], resources: [pods/log], verbs: [get] }
  # weft exec. A WebSocket begins as a GET, and newer API servers ask for create too.
  - { apiGroups: [""], resources: [pods/exec], verbs: [get, create] }
  # An autoscaler on one of Weft's Deployments loses its target.
  - { apiGroups: [autoscaling], resources: [horizontalpodautoscalers], verbs: [patch] }
  - { apiGroups: [metrics.k8s.io], resources: [pods], verbs: [list] }
{{- if include "weft.isClusterWide" . }}
  # For `egress: none`, in namespaces that the chart does not know.
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], resourceNames: [weft-no-egress], verbs: [create, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: weft-services }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-services }
subjects: [{ kind: ServiceAccount, name: weft-agent, namespace: {{ $namespace }} }]
{{- end }}
{{- range include "weft.listedNamespaces" . | fromJsonArray }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-services, namespace: {{ quote . }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-services }
subjects: [{ kind: ServiceAccount, name: weft-agent, namespace: {{ $namespace }} }]
---
# Services with `egress: none`. Their links use net1, to which no policy applies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: weft-egress-none, namespace: {{ quote . }} }
spec:
  podSelector: { matchLabels: { weft.dev/egress: none } }
  policyTypes: [Egress]
{{- end }}
---
apiVersion: v1
kind: Service
metadata: { name: weft-agent, namespace: {{ $namespace }} }
spec:
  # No pod matches: the active agent writes the EndpointSlice weft-agent-active. Without a selector, Kubernetes would keep the
  # endpoints of an older chart.
  selector: { app.kubernetes.io/name: weft-agent, weft.dev/endpoints: by-election }
  ports: [{ name: nodes, port: 7100 }, { name: enrolment, port: 7101 }]
{{- if and (gt $replicas 1) (not (include "weft.hasOneAgentNode" .)) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: weft-agent, namespace: {{ $namespace }} }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: weft-agent } }
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: weft-agent
  namespace: {{ $namespace }}
  annotations: { weft.dev/fixed-values: {{ include "weft.fixedValues" . | quote }} }
data:
  agent.yaml: |
    cluster: {{ .Values.cluster }}
    facts: {{ .Values.facts | toJson }}
    {{- with include "weft.sources" . | fromJson }}
    sources: {{ toJson . }}
    {{- end }}
    {{- with .Values.accepts }}
    accepts: {{ toJson . }}
    {{- end }}
    driver:
      kubernetes:
        {{- if include "weft.isClusterWide" . }}
        namespace_selector: {{ ternary .Values.namespaces dict (kindIs "map" .Values.namespaces) | toJson }}
        {{- else }}
        namespaces: {{ include "weft.listedNamespaces" . }}
        {{- end }}
        {{- if .Values.attachByDefault }}
        attach_by_default: true
        {{- end }}
        {{- with .Values.podTemplateNamespaces }}
        pod_template_namespaces: {{ toJson . }}
        {{- end }}
        {{- with .Values.networkPolicies }}
        network_policies: {{ . }}
        {{- end }}
        {{- with .Values.node.nodeSelector }}
        node_selector: {{ toJson . }}
        {{- end }}
        credentials_secret: weft-agent
        election: { listen: "{{ $family.any }}:7102" }
        {{- with .Values.multusNetwork }}
        network: {{ . }}
        {{- end }}
        enrolment: { listen: "{{ $family.any }}:7101", service_account: {{ $namespace }}/weft-netmanager }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: weft-agent, namespace: {{ $namespace }} }
spec:
  # One holds the Lease weft-agent; the others stand by.
  replicas: {{ $replicas }}
  strategy: { type: RollingUpdate, rollingUpdate: { maxSurge: 1, maxUnavailable: {{ min 1 (sub $replicas 1) }} } }
  selector: { matchLabels: { app.kubernetes.io/name: weft-agent } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weft-agent }
      annotations:
        checksum/configuration: {{ .Values | toJson | sha256sum | trunc 10 | quote }}
        # Its emptyDirs would keep the Cluster Autoscaler from removing the node.
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: state,run
    spec:
      serviceAccountName: weft-agent
      {{- include "weft.agentPlacement" . | nindent 6 }}
      # Cordoned, dead and tainted nodes do not count, so a single node takes all pods.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: { matchLabels: { app.kubernetes.io/name: weft-agent } }
          matchLabelKeys: [pod-template-hash]
      terminationGracePeriodSeconds: 7
      containers:
        - name: agent
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          # The first install's default for networkPolicies.
          envFrom: [{ configMapRef: { name: weft-authority } }]
          env:
            # For forwarders and movers.
            - { name: WEFT_IMAGE, value: {{ quote .Values.image }} }
          {{- if .Values.join }}
            - { name: LEADS, valueFrom: { configMapKeyRef: { name: weft-authority, key: leads } } }
            {{- with include "weft.proxyEnv" . }}{{ nindent 12 . }}{{ end }}
          {{- else if and .Values.sources (.Values.proxy).httpsProxy }}
            {{- include "weft.proxyEnv" . | nindent 12 }}
          {{- end }}
          command:
            - weft
            - agent
            - --config=/etc/weft/agent/agent.yaml
            - --credentials=/etc/weft/credentials
            - --listen={{ $family.any }}:7100
            - --state=/var/lib/weft
            {{- if .Values.join }}
            - --lead={{ .Values.leads.addresses | default list | compact | join "," | default "$(LEADS)" }}
            {{- end }}
            {{- if include "weft.leadCount" . }}
            - --lead={{ printf $family.host "$(WEFT_LEADS_SERVICE_HOST)" }}:7000
            {{- end }}
            {{- if $hasMetrics }}
            - --metrics={{ $family.any }}:9102
            {{- end }}
          ports:
            - { name: nodes, containerPort: 7100 }
            - { name: enrolment, containerPort: 7101 }
            - { name: election, containerPort: 7102 }
            {{- if $hasMetrics }}
            - { name: metrics, containerPort: 9102 }
            {{- end }}
          # A drain evicts it together with other pods, whose deletion it must report before it hands over.
          lifecycle: { preStop: { sleep: { seconds: 2 } } }
          readinessProbe: { httpGet: { port: election }, periodSeconds: 2, timeoutSeconds: 2 }
          resources: {{ (.Values.agent).resources | default (dict "requests" (dict "cpu" "50m" "memory" "48Mi")) | toJson }}
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }
          volumeMounts:
            - { name: configuration, mountPath: /etc/weft/agent, readOnly: true }
            - { name: credentials, mountPath: /etc/weft/credentials, readOnly: true }
            - { name: state, mountPath: /var/lib/weft }
            - { name: run, mountPath: /run/weft }
            {{- if $logins }}
            - { name: logins, mountPath: /etc/weft/logins, readOnly: true }
            {{- end }}
            {{- if or (.Values.sourceFiles).secret (.Values.sourceFiles).configMap }}
            - { name: sources, mountPath: /etc/weft/sources, readOnly: true }
            {{- end }}
      volumes:
        {{- if or (.Values.sourceFiles).secret (.Values.sourceFiles).configMap }}
        # Optional, because the agent must run without its sources.
        - name: sources
          projected:
            sources:
              {{- with .Values.sourceFiles.secret }}
              - secret: { name: {{ quote . }}, optional: true }
              {{- end }}
              {{- with .Values.sourceFiles.configMap }}
              - configMap: { name: {{ quote . }}, optional: true }
              {{- end }}
        {{- end }}
        {{- if $logins }}
        # Forwarders and movers run Weft's image in other namespaces, where they need a login of their own.
        - name: logins
          projected:
            sources:
              {{- range $number, $secret := $logins }}
              - secret: { name: {{ quote $secret.name }}, optional: true, items: [{ key: .dockerconfigjson, path: "{{ $number }}.json" }] }
              {{- end }}
        {{- end }}
        - { name: configuration, configMap: { name: weft-agent } }
        - { name: credentials, secret: { secretName: weft-agent, defaultMode: 0400 } }
        # What runs is in the API server; the leads tell the rest again.
        - { name: state, emptyDir: {} }
        - { name: run, emptyDir: {} }

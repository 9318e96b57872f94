{{- /*
A restart of these pods interrupts the node's traffic, so a new image or chart alone leaves them as they are. OnDelete would do
that too, but Helm 4 then waits for them for ever. So the running template is repeated until one of its settings changes.
*/}}
{{- $node := .Values.node }}
{{- $image := $node.tunnelImage | default .Values.image }}
{{- $tag := "(:[^:/@]*)?(@.*)?$" }}
{{- $defaults := dict "tunnelImage" "" "priorityClassName" "system-node-critical" "tolerations" (list (dict "operator" "Exists")) "nodeSelector" dict "pullSecrets" list "proxy" "" }}
{{- $settings := deepCopy $defaults }}
{{- range $name, $value := pick $node "tunnelImage" "priorityClassName" "tolerations" "nodeSelector" }}
{{- $_ := set $settings $name $value }}
{{- end }}
{{- $_ := set $settings "pullSecrets" (.Values.imagePullSecrets | default list) }}
{{- $_ = set $settings "proxy" (print (include "weft.proxyEnv" .) (include "weft.proxyAnnotations" .)) }}
{{- $checksum := list $settings (regexReplaceAll $tag $image "") .Values.imagePullPolicy $node.tunnelResources | toJson | sha256sum | trunc 10 }}

{{- $live := lookup "apps/v1" "DaemonSet" .Release.Namespace "weft-tunnels" }}
{{- $isKept := false }}
{{- if $live }}
{{- /* Older charts wrote no checksum, and had only these settings. */}}
{{- $runs := first $live.spec.template.spec.containers }}
{{- $older := list $defaults (regexReplaceAll $tag $runs.image "") $runs.imagePullPolicy $runs.resources | toJson | sha256sum | trunc 10 }}
{{- $isSame := eq $checksum (dig "metadata" "annotations" "weft.dev/settings" $older $live) }}
{{- /* A template that never came to run, as with a mistyped image, is replaced. */}}
{{- $status := $live.status | default dict }}
{{- $isRolling := and (eq $live.spec.updateStrategy.type "RollingUpdate") (lt (int $status.updatedNumberScheduled) (int $status.desiredNumberScheduled)) }}
{{- $isKept = and $isSame (gt (int $status.numberReady) 0) (not $isRolling) }}
{{- end }}
# The path manager, and userspace tunnels for nodes whose kernel has no WireGuard.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft-tunnels
  namespace: {{ .Release.Namespace }}
  annotations: { weft.dev/settings: {{ quote $checksum }} }
spec:
  minReadySeconds: 5
  selector: { matchLabels: { app.kubernetes.io/name: weft-tunnels } }
  {{- if $isKept }}
  updateStrategy: { type: {{ $live.spec.updateStrategy.type }} }
  template:
    metadata: {{ pick $live.spec.template.metadata "labels" "annotations" | toJson }}
    spec: {{ toJson $live.spec.template.spec }}
  {{- else }}
  {{- /* Without a cluster to read, only an image of their own keeps upgrades from restarting them. */}}
  updateStrategy: { type: {{ if or $node.tunnelImage (include "weft.isConnected" .) }}RollingUpdate{{ else }}OnDelete{{ end }} }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weft-tunnels }
      {{- with include "weft.proxyAnnotations" . }}
      annotations: {{ . }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      hostNetwork: true
      terminationGracePeriodSeconds: 5
      {{- include "weft.nodePlacement" . | nindent 6 }}
      containers:
        - name: tunnels
          image: {{ $image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [weft-netmanager, tunnels, --socket=/run/weft/tunnels.sock]
          {{- with include "weft.proxyEnv" . }}
          env: {{- nindent 12 . }}
          {{- end }}
          resources: {{ .Values.node.tunnelResources | toJson }}
          securityContext:
            seccompProfile: { type: RuntimeDefault }
            # SELinux denies the default type the host's files, bpffs among them. Nodes without SELinux ignore this.
            seLinuxOptions: { type: spc_t }
            # NET_RAW: the path manager tries direct paths from the tunnel's own port.
            capabilities: { drop: [ALL], add: [NET_ADMIN, NET_RAW] }
          volumeMounts:
            - { name: state, mountPath: /var/lib/weft }
            - { name: run, mountPath: /run/weft }
            - { name: run, mountPath: /var/run/wireguard, subPath: wireguard }
            - { name: tun, mountPath: /dev/net/tun }
            - { name: sysctl, mountPath: /host/sys/net }
      volumes:
        - { name: state, hostPath: { path: /var/lib/weft, type: DirectoryOrCreate } }
        - { name: run, hostPath: { path: /run/weft, type: DirectoryOrCreate } }
        - { name: tun, hostPath: { path: /dev/net/tun, type: CharDevice } }
        - { name: sysctl, hostPath: { path: /proc/sys/net, type: Directory } }
  {{- end }}

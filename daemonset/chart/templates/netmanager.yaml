{{- $namespace := .Release.Namespace }}
{{- $family := include "weft.family" . | fromJson }}
{{- $hasMetrics := include "weft.hasMetrics" . }}
{{- $agent := printf $family.host "$(WEFT_AGENT_SERVICE_HOST)" }}
{{- $metricsPort := (.Values.metrics).netmanagerPort | default 9103 | int }}
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-netmanager, namespace: {{ $namespace }} }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: weft-netmanager, namespace: {{ $namespace }} }
spec:
  # A version that does not start stops at the first node.
  minReadySeconds: 2
  selector: { matchLabels: { app.kubernetes.io/name: weft-netmanager } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weft-netmanager }
      {{- with include "weft.proxyAnnotations" . }}
      annotations: {{ . }}
      {{- end }}
    spec:
      serviceAccountName: weft-netmanager
      automountServiceAccountToken: false
      hostNetwork: true
      terminationGracePeriodSeconds: 5
      {{- include "weft.nodePlacement" . | nindent 6 }}
      {{- if or .Values.node.mountBpffs (include "weft.hasNodeLabel" "minikube.k8s.io/name") }}
      initContainers:
        - name: mount-bpffs
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [sh, -c, "grep -q ' /host/bpf bpf ' /proc/mounts || mount -t bpf bpf /host/bpf"]
          resources: {{ .Values.node.resources | toJson }}
          # Kubernetes lets only such a container mount for the node.
          securityContext: { privileged: true }
          volumeMounts: [{ name: bpf, mountPath: /host/bpf, mountPropagation: Bidirectional }]
      {{- end }}
      containers:
        - name: netmanager
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          env:
            - { name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            {{- if $hasMetrics }}
            - { name: POD, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            {{- end }}
            {{- with include "weft.proxyEnv" . }}{{ nindent 12 . }}{{ end }}
          command:
            - weft-netmanager
            - run
            - --node=$(NODE)
            - --agent={{ $agent }}:7100
            - --enrol={{ $agent }}:7101
            - --token=/var/run/secrets/weft/token
            - --authority=/etc/weft/ca.crt
            - --credentials=/var/lib/weft/credentials
            - --state=/var/lib/weft/node
            - --bpffs=/host/bpf/weft
            - --tunnel-port={{ .Values.node.tunnelPort }}
            - --tunnels=/run/weft/tunnels.sock
            {{- if ne (.Values.node.wireguard | default "auto") "auto" }}
            - --wireguard={{ .Values.node.wireguard }}
            {{- end }}
            {{- range .Values.node.relays }}
            - {{ printf "--relay=%s" . | quote }}
            {{- end }}
            - --cni-bin=/host/cni/bin
            {{- if not .Values.multusNetwork }}
            - --cni-conf=/host/cni/net.d
            {{- else }}
            - --cni-unchain=/host/cni/net.d
            {{- end }}
            {{- if $hasMetrics }}
            - --metrics={{ printf $family.host "$(POD)" }}:{{ $metricsPort }}
          ports: [{ name: metrics, containerPort: {{ $metricsPort }} }]
            {{- end }}
          # Ready while the node attaches new pods. The agent replaces pods without net1 only then.
          readinessProbe: { exec: { command: [weft-netmanager, ready] }, periodSeconds: 5, timeoutSeconds: 5 }
          resources: {{ .Values.node.resources | toJson }}
          securityContext:
            seccompProfile: { type: {{ .Values.node.seccompProfile | default "RuntimeDefault" }} }
            # SELinux denies the default type the host's files, bpffs among them. Nodes without SELinux ignore this.
            seLinuxOptions: { type: spc_t }
            # Never SYS_ADMIN. NET_RAW: clients of a backend that died are told so. DAC_OVERRIDE: Kubespray gives the CNI
            # folders to another user.
            capabilities: { drop: [ALL], add: [NET_ADMIN, BPF, PERFMON, NET_RAW, DAC_OVERRIDE] }
          volumeMounts:
            - { name: token, mountPath: /var/run/secrets/weft, readOnly: true }
            - { name: authority, mountPath: /etc/weft, readOnly: true }
            - { name: state, mountPath: /var/lib/weft }
            - { name: run, mountPath: /run/weft }
            - { name: run, mountPath: /var/run/wireguard, subPath: wireguard }
            # AppArmor's default profile denies writes below /sys/fs.
            - { name: bpf, mountPath: /host/bpf }
            - { name: tun, mountPath: /dev/net/tun }
            - { name: sysctl, mountPath: /host/sys/net }
            # The listening sockets of pods, for the event NotListening.
            - { name: proc, mountPath: /host/proc, readOnly: true }
            - { name: cni-bin, mountPath: /host/cni/bin }
            - { name: cni-conf, mountPath: /host/cni/net.d }
      volumes:
        - name: token
          projected: { sources: [{ serviceAccountToken: { audience: weft, expirationSeconds: 3600, path: token } }] }
        - { name: authority, configMap: { name: weft-authority } }
        - { name: state, hostPath: { path: /var/lib/weft, type: DirectoryOrCreate } }
        - { name: run, hostPath: { path: /run/weft, type: DirectoryOrCreate } }
        - { name: bpf, hostPath: { path: /sys/fs/bpf, type: Directory } }
        - { name: tun, hostPath: { path: /dev/net/tun, type: CharDevice } }
        - { name: sysctl, hostPath: { path: /proc/sys/net, type: Directory } }
        - { name: proc, hostPath: { path: /proc, type: Directory } }
        - { name: cni-bin, hostPath: { path: {{ .Values.node.cniBin }}, type: DirectoryOrCreate } }
        - { name: cni-conf, hostPath: { path: {{ .Values.node.cniConf }}, type: DirectoryOrCreate } }

{{- $namespace := .Release.Namespace }}
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-netmanager, namespace: {{ $namespace }} }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: weft-netmanager, namespace: {{ $namespace }} }
spec:
  # A version that does not start stops at the first node.
  minReadySeconds: 5
  selector: { matchLabels: { app.kubernetes.io/name: weft-netmanager } }
  template:
    metadata: { labels: { app.kubernetes.io/name: weft-netmanager } }
    spec:
      serviceAccountName: weft-netmanager
      automountServiceAccountToken: false
      hostNetwork: true
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 5
      tolerations: [{ operator: Exists }]
      containers:
        - name: netmanager
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          env:
            - { name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            {{- with include "weft.proxyEnv" . }}{{ nindent 12 . }}{{ end }}
          command:
            - weft-netmanager
            - run
            - --node=$(NODE)
            - --agent=$(WEFT_AGENT_SERVICE_HOST):7100
            - --enrol=$(WEFT_AGENT_SERVICE_HOST):7101
            - --token=/var/run/secrets/weft/token
            - --authority=/etc/weft/ca.crt
            - --credentials=/var/lib/weft/credentials
            - --state=/var/lib/weft/node
            - --tunnel-port={{ .Values.node.tunnelPort }}
            - --tunnels=/run/weft/tunnels.sock
            {{- range .Values.node.relays }}
            - {{ printf "--relay=%s" . | quote }}
            {{- end }}
            - --cni-bin=/host/cni/bin
            {{- if not .Values.multusNetwork }}
            - --cni-conf=/host/cni/net.d
            {{- end }}
          resources: {{ .Values.node.resources | toJson }}
          securityContext:
            seccompProfile: { type: RuntimeDefault }
            # Never SYS_ADMIN. NET_RAW: clients of a backend that died are told so.
            capabilities: { drop: [ALL], add: [NET_ADMIN, BPF, PERFMON, NET_RAW] }
          volumeMounts:
            - { name: token, mountPath: /var/run/secrets/weft, readOnly: true }
            - { name: authority, mountPath: /etc/weft, readOnly: true }
            - { name: state, mountPath: /var/lib/weft }
            - { name: run, mountPath: /run/weft }
            - { name: run, mountPath: /var/run/wireguard, subPath: wireguard }
            - { name: bpf, mountPath: /sys/fs/bpf }
            - { name: tun, mountPath: /dev/net/tun }
            - { name: sysctl, mountPath: /host/sys/net }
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
        - { name: cni-bin, hostPath: { path: {{ .Values.node.cniBin }}, type: DirectoryOrCreate } }
        - { name: cni-conf, hostPath: { path: {{ .Values.node.cniConf }}, type: DirectoryOrCreate } }
---
# The path manager, and userspace tunnels for nodes whose kernel has no WireGuard. An upgrade leaves these pods as they are, so
# that it cuts no connection; delete them one by one to take their new version.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: weft-tunnels, namespace: {{ $namespace }} }
spec:
  updateStrategy: { type: OnDelete }
  selector: { matchLabels: { app.kubernetes.io/name: weft-tunnels } }
  template:
    metadata: { labels: { app.kubernetes.io/name: weft-tunnels } }
    spec:
      automountServiceAccountToken: false
      hostNetwork: true
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 5
      tolerations: [{ operator: Exists }]
      containers:
        - name: tunnels
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [weft-netmanager, tunnels, --socket=/run/weft/tunnels.sock]
          {{- with include "weft.proxyEnv" . }}
          env: {{- nindent 12 . }}
          {{- end }}
          resources: {{ .Values.node.tunnelResources | toJson }}
          securityContext:
            seccompProfile: { type: RuntimeDefault }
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

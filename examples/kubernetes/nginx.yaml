# A Deployment whose pods ask for the mesh, and a plain Service, to which docs/kubernetes.md gives VIPs.
apiVersion: v1
kind: ConfigMap
metadata: { name: nginx, namespace: shop }
data:
  nginx.conf: |
    events {}
    http { server { listen 8080; access_log off; return 200 "$hostname\n"; } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: nginx, namespace: shop }
spec:
  selector: { matchLabels: { app: nginx } }
  template:
    metadata:
      labels: { app: nginx }
      # A cluster reads one of them: the second under Multus.
      annotations: { weft.dev/attach: "true", k8s.v1.cni.cncf.io/networks: weft }
    spec:
      containers:
        - name: nginx
          image: nginx:1.22
          command: [nginx, -g, daemon off;]
          ports: [{ name: http, containerPort: 8080 }]
          readinessProbe: { httpGet: { port: http }, periodSeconds: 2, timeoutSeconds: 5 }
          # It serves on until all callers know that it ends.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          volumeMounts: [{ name: conf, mountPath: /etc/nginx }]
      volumes: [{ name: conf, configMap: { name: nginx } }]
---
apiVersion: v1
kind: Service
metadata: { name: nginx, namespace: shop }
spec:
  selector: { app: nginx }
  ports: [{ port: 80, targetPort: http }]

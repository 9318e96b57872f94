apiVersion: v1
kind: ConfigMap
metadata: { name: site, namespace: shop }
data:
  default.conf: |
    server { listen 80; location / { proxy_pass http://api.shop.svc.cluster.local; } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web, namespace: shop }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      containers:
        - name: nginx
          image: 100.64.1.3:5001/nginx:1.27
          ports: [{ containerPort: 80 }]
          volumeMounts: [{ name: site, mountPath: /etc/nginx/conf.d }]
      volumes: [{ name: site, configMap: { name: site } }]
---
apiVersion: v1
kind: Service
metadata: { name: web, namespace: shop }
spec:
  type: NodePort
  selector: { app: web }
  ports: [{ port: 80, nodePort: 30102 }]

apiVersion: v1
kind: ConfigMap
metadata: { name: web }
data:
  API_HOST: "[FOG_CLUSTER_IP]"
  API_PORT: 80/qonnect/api
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      containers:
        - name: proxy
          image: 100.64.1.3:5001/proxy:1
          ports: [{ containerPort: 80 }]
          envFrom: [{ configMapRef: { name: web } }]
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  selector: { app: web }
  ports: [{ port: 8104, targetPort: 80 }]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: web
  annotations: { nginx.ingress.kubernetes.io/rewrite-target: /$2 }
spec:
  rules:
    - http:
        paths:
          - path: /qonnect(/|$)(.*)
            pathType: ImplementationSpecific
            backend: { service: { name: web, port: { number: 8104 } } }

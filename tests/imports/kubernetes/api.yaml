# One Service over two Deployments.
apiVersion: v1
kind: Service
metadata: { name: api, namespace: shop }
spec:
  selector: { app: api }
  ports: [{ port: 80, targetPort: http }]
---
apiVersion: v1
kind: ConfigMap
metadata: { name: api, namespace: shop }
data: { DB_HOST: db-0.db, CACHE_HOST: counter.shop }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: api-v1, namespace: shop }
spec:
  selector: { matchLabels: { app: api, version: v1 } }
  template:
    metadata: { labels: { app: api, version: v1 } }
    spec:
      containers:
        - name: visits
          image: 100.64.1.3:5001/visits:1
          ports: [{ name: http, containerPort: 8000 }]
          envFrom: [{ configMapRef: { name: api } }]
          env:
            - { name: VERSION, value: v1 }
            - { name: DB_PASSWORD, valueFrom: { secretKeyRef: { name: db, key: password } } }
          readinessProbe:
            httpGet: { port: http, path: /ready, httpHeaders: [{ name: X-Probe, value: ready }] }
            periodSeconds: 1
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: api-v2, namespace: shop }
spec:
  selector: { matchLabels: { app: api, version: v2 } }
  template:
    metadata: { labels: { app: api, version: v2 } }
    spec:
      containers:
        - name: visits
          image: 100.64.1.3:5001/visits:1
          ports: [{ name: http, containerPort: 8000 }]
          envFrom: [{ configMapRef: { name: api } }]
          env:
            - { name: VERSION, value: v2 }
            - { name: DB_PASSWORD, valueFrom: { secretKeyRef: { name: db, key: password } } }
          readinessProbe:
            httpGet: { port: http, path: /ready, httpHeaders: [{ name: X-Probe, value: ready }] }
            periodSeconds: 1

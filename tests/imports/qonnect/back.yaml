apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: api
  annotations: { nginx.ingress.kubernetes.io/rewrite-target: /$2 }
spec:
  rules:
    - http:
        paths:
          - path: /qonnect/api(/|$)(.*)
            pathType: ImplementationSpecific
            backend: { service: { name: api, port: { number: 8000 } } }
---
apiVersion: v1
kind: Service
metadata: { name: api }
spec:
  selector: { app: api }
  ports: [{ port: 8000 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: api }
spec:
  selector: { matchLabels: { app: api } }
  template:
    metadata: { labels: { app: api } }
    spec:
      containers:
        - name: visits
          image: 100.64.1.3:5001/visits:1
          ports: [{ containerPort: 8000 }]
          env:
            - { name: VERSION, value: v1 }
            - { name: CACHE_HOST, value: cache }
            - { name: DB_HOST, value: db }
            - { name: DB_PASSWORD, valueFrom: { secretKeyRef: { name: login, key: password } } }
---
apiVersion: v1
kind: Service
metadata: { name: cache }
spec:
  selector: { app: cache }
  ports: [{ port: 6379 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: cache }
spec:
  selector: { matchLabels: { app: cache } }
  template:
    metadata: { labels: { app: cache } }
    spec:
      containers:
        - name: redis
          image: 100.64.1.3:5001/redis:7
          args: [--protected-mode, "no"]
          ports: [{ containerPort: 6379 }]
---
apiVersion: v1
kind: Secret
metadata: { name: login }
stringData: { password: lab-password }
---
apiVersion: v1
kind: Service
metadata: { name: db }
spec:
  selector: { app: db }
  ports: [{ port: 5432 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: db }
spec:
  selector: { matchLabels: { app: db } }
  template:
    metadata: { labels: { app: db } }
    spec:
      containers:
        - name: postgres
          image: 100.64.1.3:5001/postgres:15
          ports: [{ containerPort: 5432 }]
          env:
            - { name: POSTGRES_PASSWORD, valueFrom: { secretKeyRef: { name: login, key: password } } }

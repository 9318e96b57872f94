# A goal file for kubectl apply or weft apply: nginx in the cheapest cluster, for all attached pods of its namespace.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: site, namespace: shop }
spec:
  weights: { cost: 1 }
  services:
    - name: web
      image: nginx:1.22
      command: [nginx, -g, daemon off;]
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      requests: { cpu: 0.5, memory: 64Mi }
      files:
        - path: /etc/nginx/nginx.conf
          mode: 0644
          content: |
            events {}
            http { server { listen 8080; listen [::]:8080; access_log off; return 200 "release 1\n"; } }
  grants:
    - { toNamespace: shop }

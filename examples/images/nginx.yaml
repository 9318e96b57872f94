# nginx from its image, with a page of its own. The same file runs on hosts and on Kubernetes.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: site }
spec:
  services:
    - name: nginx
      image: nginx:1.27
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      files:
        - path: /etc/nginx/conf.d/default.conf
          content: |
            server {
              listen 8080;
              listen [::]:8080;
              location / { return 200 "$server_addr release 1\n"; }
            }
      readiness: { httpGet: { path: /, port: http } }
      replicas: 1
      requests: { cpu: 100m, memory: 64Mi }
      policies: [balanced, closest, sticky]

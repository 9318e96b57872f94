# nginx as Debian packages it (apt install nginx), with a page of its own.
#
#   weft apply -f examples/nginx.yaml
#   weft get services                    # its addresses, one for each policy
#
# An update is a change of this file: the new instance takes the traffic before the old one ends.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: site }
spec:
  services:
    - name: nginx
      # In the foreground: Weft starts the process, and starts it again when it ends.
      command: [nginx, -g, daemon off;]
      # Users call port 80 of the service's addresses; the instances listen on 8080.
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      # Takes the place of Debian's default site, for this service's instances only.
      files:
        - path: /etc/nginx/sites-enabled/default
          content: |
            server {
              listen 8080;
              listen [::]:8080;
              location / { return 200 "$server_addr release 1\n"; }
            }
      # Each instance has logs of its own, which end with it. A lasting volume would keep it in its cluster.
      volumes: [{ name: log, mountPath: /var/log/nginx, emptyDir: {} }]
      # An instance takes traffic when it answers this.
      readiness: { httpGet: { path: /, port: http } }
      # By SIGQUIT nginx answers what it was asked before it ends; by SIGTERM it does not.
      stopSignal: SIGQUIT
      replicas: 1
      requests: { cpu: 100m, memory: 64Mi }
      policies: [balanced, closest, sticky]

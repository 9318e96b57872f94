# The goal of docs/api.md: a web server in the cheapest cluster.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: hello, namespace: default }
spec:
  weights: { cost: 1 }
  services:
    - name: web
      image: busybox:1.37
      entrypoint: [sh, -c, "cd /tmp; hostname > index.html; exec httpd -f -p 8080"]
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      requests: { cpu: 50m }
      terminationGracePeriodSeconds: 1
  grants:
    - { toNamespace: default }

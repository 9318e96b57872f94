apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec:
  services:
    - name: web
      image: busybox:1
      replicas: 3
      ports: [{ name: http, port: 80, publish: 8080 }]
    - name: db
      image: busybox:1
      command: [busybox, sh, -c, "echo started $(busybox cat /proc/sys/kernel/random/uuid); exec busybox httpd -f -h /data"]
      writers: one
      nodeSelector: { kubernetes.io/hostname: host-b }
      ports: [{ name: http, port: 80, publish: 8081 }]
      volumes: [{ name: data, mountPath: /data }]
      secrets: [{ name: password, env: PASSWORD }]

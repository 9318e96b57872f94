# redis from its image, with its data on a volume of its own.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: cache }
spec:
  services:
    - name: redis
      image: redis:7
      # The image's entrypoint gets these. Only services with a link reach the server, so it needs no password.
      args: [redis-server, /etc/redis.conf]
      ports: [{ name: redis, port: 6379 }]
      writers: one
      volumes: [{ name: data, mountPath: /data }]
      files:
        - path: /etc/redis.conf
          content: |
            protected-mode no
            appendonly yes
            logfile /data/redis.log
            maxclients 1000
      # It answers PING with an error while it loads its data.
      readiness: { exec: { command: [sh, -c, "redis-cli ping | grep -q PONG"] }, timeoutSeconds: 10 }
      startupSeconds: 300
      terminationGracePeriodSeconds: 20
      replicas: 1
      requests: { cpu: 100m, memory: 256Mi }
      policies: [balanced, closest, sticky]

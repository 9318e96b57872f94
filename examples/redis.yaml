# redis as Debian packages it (apt install redis-server), with its data in a directory of its host.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: cache }
spec:
  services:
    - name: redis
      command: [redis-server, /run/redis.conf]
      user: redis
      ports: [{ name: redis, port: 6379 }]
      # Never two at a time: the old one has ended before the new one opens the data.
      writers: one
      # The directory must exist and be the user's. The server stays on the host where it first ran.
      # Only if every host mounts the same network file system there, `shared: true` lets it fail over.
      volumes: [{ name: data, mountPath: /var/lib/redis, hostPath: /srv/weft/redis, shared: false }]
      files:
        - path: /run/redis.conf
          content: |
            include /etc/redis/redis.conf
            daemonize no
            # Only services with a link reach it, so that it needs no password to be safe from others.
            bind * -::*
            protected-mode no
            # Every acknowledged write is in this log.
            appendonly yes
            logfile /var/lib/redis/redis.log
            maxclients 1000
      # It takes connections while it still loads its data, and answers PING with an error until it is done.
      readiness: { exec: { command: [sh, -c, "redis-cli ping | grep -q PONG"] }, timeoutSeconds: 10 }
      startupSeconds: 300
      # To write what is left and end.
      terminationGracePeriodSeconds: 20
      replicas: 1
      requests: { cpu: 100m, memory: 256Mi }
      policies: [balanced, closest, sticky]

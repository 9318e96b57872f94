# PostgreSQL from its image, with its data on a volume of its own.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: bank }
spec:
  services:
    - name: postgres
      image: postgres:15
      args: [-c, logging_collector=on, -c, max_connections=100]
      # Only services with a link reach the server. For a password, give POSTGRES_PASSWORD by `secrets`.
      env: { POSTGRES_HOST_AUTH_METHOD: trust }
      ports: [{ name: postgres, port: 5432 }]
      writers: one
      volumes: [{ name: data, mountPath: /var/lib/postgresql }]
      # By TCP, because the server that the entrypoint starts for the set-up has only a socket.
      readiness: { exec: { command: [pg_isready, -q, -h, 127.0.0.1, -U, postgres] }, timeoutSeconds: 10 }
      startupSeconds: 300
      terminationGracePeriodSeconds: 20
      replicas: 1
      requests: { cpu: 500m, memory: 512Mi }
      policies: [balanced, closest, sticky]

# PostgreSQL as Debian packages it (apt install postgresql), with its data on a volume of its own.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: bank }
spec:
  services:
    - name: postgres
      # Makes the database where there is none yet; `exec` lets PostgreSQL itself take the stop signal.
      command:
        - sh
        - -ec
        - |
          PATH=$(echo /usr/lib/postgresql/*/bin):$PATH
          if [ ! -s "$PGDATA/PG_VERSION" ]; then
            initdb --username=postgres --auth=trust
            echo "host all all all trust" >>"$PGDATA/pg_hba.conf"
          fi
          exec postgres -c listen_addresses='*' -c logging_collector=on -c max_connections=100
      user: postgres
      env: { PGDATA: /var/lib/postgresql/data }
      ports: [{ name: postgres, port: 5432 }]
      # Never two at a time: the old one has ended before the new one opens the data.
      writers: one
      # The volume is made in the cluster where the database first runs, and the database stays there with it.
      # For one that fails over to other clusters, see `shared` in redis.yaml.
      volumes: [{ name: data, mountPath: /var/lib/postgresql }]
      readiness: { exec: { command: [pg_isready, -q, -U, postgres] }, timeoutSeconds: 10 }
      startupSeconds: 300
      # By SIGINT PostgreSQL ends its clients' sessions, writes everything and ends; by SIGTERM it waits for the clients.
      stopSignal: SIGINT
      terminationGracePeriodSeconds: 20
      replicas: 1
      requests: { cpu: 500m, memory: 512Mi }
      policies: [balanced, closest, sticky]

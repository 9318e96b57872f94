# PostgreSQL, and a teller that runs pgbench and writes a ledger on a new connection for each row. The stories fill in the capitals.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: bank, namespace: shop }
spec:
  services:
    - name: db
      image: IMAGE
      args: [-c, max_wal_size=256MB]
      env: { POSTGRES_HOST_AUTH_METHOD: trust }
      ports: [{ name: postgres, port: 5432 }]
      volumes: [{ name: data, mountPath: /var/lib/postgresql, size: 4Gi, storageClassName: bank }]
      requests: { cpu: 500m }
      minReadySeconds: 0
      FIELDS
    - name: teller
      image: IMAGE
      entrypoint: [sh, /teller.sh, work]
      env: { PGHOST: db, PGUSER: postgres, PGCONNECT_TIMEOUT: "60" }
      constraints: { cluster: [TELLER] }
      requests: { cpu: 500m }
      terminationGracePeriodSeconds: 1
      files:
        - path: /teller.sh
          content: |
            cd /tmp
            sql() { psql -Atq -v ON_ERROR_STOP=1 -c "$1"; }
            case $1 in
            open)
              pgbench -iq -I dtGvp -s "$2" 2>&1 && sql 'CREATE TABLE ledger (number int, at timestamptz DEFAULT now()); CHECKPOINT' && echo "$3" >mode ;;
            work)
              until [ -s mode ]; do sleep 0.2; done
              while :; do pgbench -n -c 2 -R 50 -T 3600; sleep 0.5; done >>errors 2>&1 &
              while [ "$(cat mode)" = checkpoints ]; do sql CHECKPOINT; sleep 1; done &
              # A held connection waits for its next SYN, which would blur the pause.
              [ "$(cat mode)" = timed ] && limit=0.25 || limit=90
              while number=$((number + 1)); do
                timeout $limit psql -qc "INSERT INTO ledger VALUES ($number)" 2>>errors && echo "($number)," >>acknowledged && sleep 0.1
              done ;;
            balances)
              [ "$(sql 'SELECT count(DISTINCT sum) FROM (SELECT sum(abalance) FROM pgbench_accounts UNION SELECT sum(tbalance) FROM pgbench_tellers
                UNION SELECT sum(bbalance) FROM pgbench_branches UNION SELECT sum(delta) FROM pgbench_history) sums')" = 1 ] ;;
            audit)
              lost=$(echo "SELECT count(*) FROM (VALUES $(cat acknowledged) (0) EXCEPT SELECT number FROM ledger) rest WHERE column1 > 0" | psql -At)
              refused=$(grep -c 'Connection refused' errors)
              echo "$(sql "SELECT pg_size_pretty(pg_database_size('postgres'))"): $lost of $(wc -l <acknowledged) commits lost, $refused connections refused"
              [ -s acknowledged ] && [ "$lost $refused" = "0 0" ] ;;
            amcheck)
              pg_amcheck --install-missing postgres && sh /teller.sh balances ;;
            pause) # The longest one since the last call, in milliseconds.
              before=$(wc -l <acknowledged)
              while [ "$(wc -l <acknowledged)" = "$before" ]; do sleep 0.1; done
              sql "SELECT (extract(epoch FROM max(gap)) * 1000)::int FROM (SELECT number, at - lag(at) OVER (ORDER BY number) gap FROM ledger) gaps WHERE number > 0$(cat seen)"
              sql 'SELECT max(number) FROM ledger' >seen ;;
            esac
  links: [{ from: teller, to: db }]

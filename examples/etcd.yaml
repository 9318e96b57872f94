# Three members of etcd as Debian packages it (apt install etcd-server), each with a volume of its own.
# Updates, restarts and drains take one member at a time, so the other two keep the quorum.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: etcd }
spec:
  services:
    - name: member
      replicas: 3
      # `instance` gives member N the name N.instance.member, which its peers reach before it is ready.
      policies: [balanced, instance]
      command:
        - sh
        - -c
        - >-
          exec etcd --name m$WEFT_INSTANCE --data-dir /var/lib/etcd/data --logger zap --log-level warn
          --listen-peer-urls http://0.0.0.0:2380 --listen-client-urls http://0.0.0.0:2379
          --initial-advertise-peer-urls http://$WEFT_INSTANCE.instance.member:2380
          --advertise-client-urls http://$WEFT_INSTANCE.instance.member:2379
          --initial-cluster m0=http://0.instance.member:2380,m1=http://1.instance.member:2380,m2=http://2.instance.member:2380
      user: etcd
      ports: [{ name: client, port: 2379 }, { name: peer, port: 2380 }]
      volumes: [{ name: data, mountPath: /var/lib/etcd }]
      # It passes only in a member that is part of a quorum.
      readiness: { httpGet: { path: /health, port: client }, timeoutSeconds: 3 }
      requests: { cpu: 500m, memory: 256Mi }
  links:
    - { from: member, to: member }

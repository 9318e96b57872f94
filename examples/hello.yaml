# A first goal file: one web server at the edge, which the hosts of the clusters cloud and edge may call.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: hello }
spec:
  services:
    - name: web
      command: [weft, lab, hello, --port, "8080"]
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      constraints: { tier: [edge] }
      # Without this line the service gets the next free address: see `weft get services`.
      vips: [{ policy: balanced, address: 10.24.0.80 }]
  grants:
    - { toHostsOf: cloud }
    - { toHostsOf: edge }

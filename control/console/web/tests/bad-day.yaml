# Sound services, in which tests/bad-day.ts plants faults.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: night }
spec:
  services:
    - name: api
      image: REGISTRY/visits:1
      # With its long backlog it stays ready when it hangs.
      entrypoint:
        - sh
        - -c
        - |
          python3 -c 'import http.server as it; it.HTTPServer.request_queue_size = 4096; it.test(it.SimpleHTTPRequestHandler, port=8080)' &
          echo $! >/tmp/pid; trap exit INT; wait
      ports: [{ name: http, port: 8080 }]
      replicas: 3
      requests: { cpu: 100m, memory: 64Mi }
      constraints: { cluster: [cloud] }
    - name: caller
      image: REGISTRY/visits:1
      constraints: { cluster: [edge] }
      entrypoint:
        - python3
        - -c
        - |
          import contextlib, threading, time, urllib.request
          def call():
              with contextlib.suppress(OSError):
                  urllib.request.urlopen("http://api:8080/", timeout=3).read()
          for _ in range(6000):
              threading.Thread(target=call).start()
              time.sleep(0.1)
    - name: store
      image: REGISTRY/visits:1
      entrypoint:
        [
          sh,
          -c,
          "[ -e /data/damaged ] && exec cat /data/damaged /missing; until [ -e /data/damaged ]; do sleep 1; done; exit 1",
        ]
      volumes: [{ name: data, mountPath: /data }]
      constraints: { cluster: [cloud] }
    - name: files
      image: REGISTRY/visits:1
      entrypoint: [sh, -c, "echo kept >>/data/file; trap exit TERM; while sleep 1; do :; done"]
      volumes: [{ name: data, mountPath: /data }]
      constraints: { cluster: [cloud, edge] }
  links:
    - { from: caller, to: api, policy: balanced }

# A web server, and a visitor that calls it ten times a second and also tries a service without instances.
# The slow start and the held connections make the steps of a migration last long enough to be seen.
name: shop
services:
  web:
    image: ${REGISTRY}/nginx:1.27
    command: sh -c "sleep 3; exec nginx -g 'daemon off;'"
    deploy: &size
      resources: { reservations: { cpus: "0.5", memory: 128M } }
    healthcheck:
      test: grep -q ':0050 00000000:0000 0A' /proc/net/tcp
      interval: 1s
  visitor:
    restart: on-failure
    image: ${REGISTRY}/visits:1
    deploy: *size
    depends_on:
      web: { condition: service_healthy }
    secrets: [greeting]
    command:
      - python3
      - -uc
      - |
        import os, socket, time, urllib.request
        print(open("/run/secrets/greeting").read())
        served, failed, held = 0, 0, []
        for _ in range(6000):
            try:
                urllib.request.urlopen("http://web/", timeout=10).read()
                held = held[-30:] + [socket.create_connection(("web", 80))]
                served += 1
            except OSError as error:
                failed += served > 0
                print(error)
            if served % 10 == 0:
                print("served", served, "failed", failed)
                socket.socket().connect_ex(("absent", 80))
            if os.path.exists("/tmp/crash"):
                os.remove("/tmp/crash")
                time.sleep(2)
                os._exit(7)
            time.sleep(0.1)
  absent:
    image: ${REGISTRY}/nginx:1.27
    deploy: { replicas: 0 }
secrets:
  greeting: { file: ./greeting.txt }

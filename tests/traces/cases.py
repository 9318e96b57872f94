"""The server and the client of each trace, as shell scripts.

They run in a folder with cert.pem and key.pem. $HOST is the server's address. A client prints its `call` lines.
"""

import sys
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
PORT = 8000


class Program(NamedTuple):
    version: str
    script: str


class Case(NamedTuple):
    server: Program
    client: Program
    description: str


def nginx(listen: str = "", tls: str = "1.3", keepalive_seconds: int = 75) -> Program:
    config = f"""
        load_module /usr/lib/nginx/modules/ngx_http_echo_module.so;
        daemon off; pid nginx.pid; events {{}}
        http {{
            access_log off;
            server {{
                listen {PORT} {listen}; keepalive_timeout {keepalive_seconds};
                ssl_protocols TLSv{tls}; ssl_certificate cert.pem; ssl_certificate_key key.pem;
                location / {{ proxy_pass http://127.0.0.1:8001; }}
                location /instant {{ return 200 ok; }}
            }}
            server {{
                listen 8001;
                location /ok {{ return 200 ok; }}
                location /500 {{ return 500; }}
                location / {{ echo_sleep 0.1; echo_exec /ok; }}
                location /slow {{ echo_sleep 0.3; echo_exec /ok; }}
                location /hung {{ echo_sleep 600; echo_exec /ok; }}
                location /error {{ echo_sleep 0.1; echo_exec /500; }}
            }}
        }}"""
    return Program("nginx -v 2>&1 | cut -d' ' -f3", f"echo '{config}' >nginx.conf; nginx -p $PWD -c nginx.conf")


def curl(scheme: str, path: str = "", options: str = "--http1.1", processes: int = 8) -> Program:
    return Program(
        "curl -V | head -1 | cut -d' ' -f1,2,5",
        f"""for _ in $(seq {processes}); do
            curl -sk --noproxy '*' -m 2 {options} -o /dev/null "{scheme}://$HOST:{PORT}/{path}" \
                -w '%{{time_total}} %{{time_pretransfer}} %{{http_code}}\\n' || true
            sleep 0.03
        done | awk '{{ print "call", int(($1 - $2) * 1e6), $3 == 200 ? "ok" : "failed" }}'""",
    )


def h2load(path: str, options: str) -> Program:
    return Program(
        "h2load --version",
        f"""h2load -n 20 {options} --log-file calls https://$HOST:{PORT}/{path} >/dev/null
        awk '{{ print "call", $3, $2 == 200 ? "ok" : "failed" }}' calls""",
    )


def python(arguments: str, package: str = "") -> Program:
    peers = f"'{sys.executable}' -B '{HERE}/peers.py'"
    return Program(f"{peers} version {package}", f"{peers} {arguments}")


def go(mode: str) -> Program:
    return Program("echo $(go env GOVERSION) net/http", f"[ -e peer ] || go build '{HERE}/peer.go'; ./peer {mode}")


def java(mode: str) -> Program:
    return Program(
        "java --version | head -1",
        f"""openssl pkcs12 -export -in cert.pem -inkey key.pem -out keys.p12 -passout pass:trace
        java '{HERE}/Peer.java' {mode}""",
    )


POSTGRES = Program(
    "$(pg_config --bindir)/postgres -V",
    f"""chown -R postgres .
    runuser -u postgres -- $(pg_config --bindir)/initdb -N -A scram-sha-256 --pwfile $(echo trace >pw; echo pw) data
    runuser -u postgres -- $(pg_config --bindir)/postgres -D data -p {PORT} -k $PWD -l \
        -c ssl_cert_file=../cert.pem -c ssl_key_file=../key.pem""",
)
MARIADB = Program(
    "mariadbd -V | cut -d' ' -f1,4",
    f"""mkdir data
    mariadbd --no-defaults --user=root --datadir=$PWD/data --socket=$PWD/socket --port={PORT} --skip-grant-tables""",
)
REDIS = Program(
    "redis-server -v | cut -d' ' -f1,3", f"redis-server --port {PORT} --unixsocket socket --enable-debug-command yes"
)
MOSQUITTO = Program(
    "mosquitto -h | head -1",
    f"printf 'listener {PORT}\\nlistener 8001\\nallow_anonymous true\\n' >conf; mosquitto -c conf",
)

NEW, KEPT = "a new connection for each request", "sequential requests on one connection"
HUNG = "no answer: the client closes each connection after 2 s"
OVERLAPPING = "20 requests a second of 300 ms each on one connection"
ABORTED = "; the client does not await the server's close_notify"
# A request starts every 130 ms.
PACED = "--http1.1 --rate 460/m"
H2 = nginx("ssl http2")

CASES = {
    "nginx-plain-kept": Case(nginx(), curl("http", "[1-20]", PACED, 1), KEPT),
    "nginx-plain-new": Case(nginx(), curl("http"), NEW),
    "nginx-plain-500": Case(nginx(), curl("http", "error[1-20]", PACED, 1), f"status 500; {KEPT}"),
    "nginx-plain-continue": Case(
        nginx(),
        curl("http", "[1-20]", f"{PACED} -H 'Expect: 100-continue' -d @cert.pem", 1),
        f"POST with Expect: 100-continue; {KEPT}",
    ),
    "nginx-tls13-instant": Case(nginx("ssl"), curl("https", "instant"), f"instant answers; {NEW}"),
    "nginx-tls13-idle": Case(
        nginx("ssl", keepalive_seconds=3),
        python("https_idle"),
        "pauses of 1.5 s; the server closes after 3 s of silence",
    ),
    "nginx-h2-overlapping": Case(H2, h2load("slow", "-m 100 --rps 20"), OVERLAPPING),
    "nginx-h2-sequential": Case(H2, h2load("", "-m 1 --rps 7.7"), KEPT),
    "nginx-h2-new": Case(H2, curl("https", "", "--http2"), NEW),
    "nginx-h2-hung": Case(H2, curl("https", "hung", "--http2"), HUNG),
    "go-h2-sequential": Case(go("serve"), go("sequential"), KEPT),
    "go-h2-overlapping": Case(go("serve"), go("overlapping"), OVERLAPPING),
    "postgres-plain": Case(POSTGRES, python("postgres disable", "psycopg"), "pg_sleep; prepared before the sixth call"),
    "postgres-tls": Case(POSTGRES, python("postgres require", "psycopg"), "pg_sleep; prepared before the sixth call"),
    "mariadb": Case(MARIADB, python("mariadb", "pymysql"), f"SLEEP(); {KEPT}"),
    "redis": Case(REDIS, python("redis_commands", "redis"), f"DEBUG SLEEP; {KEPT}"),
    "redis-subscriber": Case(REDIS, python("redis_subscriber", "redis"), "the client only listens"),
    "mqtt-qos1-publisher": Case(MOSQUITTO, python("mqtt_publisher 1", "paho-mqtt"), "the broker acknowledges at once"),
    "mqtt-qos0-publisher": Case(MOSQUITTO, python("mqtt_publisher 0", "paho-mqtt"), "the broker acknowledges nothing"),
    "mqtt-qos1-subscriber": Case(MOSQUITTO, python("mqtt_subscriber", "paho-mqtt"), "the client only acknowledges"),
}
for minor in "32":
    for name, client, description in [
        ("new-curl", curl("https"), NEW),
        ("new-python", python("https_new /"), NEW + ABORTED),
        ("kept", curl("https", "[1-20]", PACED, 1), KEPT),
        ("resumed", python("https_resumed"), f"{NEW}; all but the first resume a session; no close_notify"),
        ("hung-curl", curl("https", "hung"), HUNG),
        ("hung-python", python("https_new /hung"), HUNG + ABORTED),
    ]:
        CASES[f"nginx-tls1{minor}-{name}"] = Case(nginx("ssl", f"1.{minor}"), client, description)
for mode, description in [("new", NEW), ("kept", KEPT), ("hung", HUNG)]:
    CASES[f"go-tls-{mode}"] = Case(go("serve"), go(mode), description)
    CASES[f"java-tls-{mode}"] = Case(java("serve"), java(mode), description)
for transport in ["plain", "tls"]:
    for mode, description in [("sequential", KEPT), ("overlapping", OVERLAPPING)]:
        CASES[f"grpc-{transport}-{mode}"] = Case(
            python(f"grpc_server {transport}", "grpcio"),
            python(f"grpc_client {transport} {mode}", "grpcio"),
            description,
        )
for name, case in list(CASES.items()):
    if name.startswith(("nginx-tls13-new", "nginx-tls13-hung", "java-tls-new", "java-tls-hung", "mqtt")):
        CASES[f"{name}-far"] = case._replace(description=f"{case.description}; round trip of 20 ms")

"""Healthy programs that look ill. `serve PEM` is a server; `call ADDRESSES` runs every case on every way, and prints the results."""

import http.client
import http.server
import json
import socket
import socketserver
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Thread

PLAIN, TLS, LINES = 8080, 8443, 9000
PAUSE = 60
BODY = b"x" * 3000


class Web(http.server.BaseHTTPRequestHandler):
    """Reads the body, and answers /STATUS/SECONDS with its length."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        length = len(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        while "Transfer-Encoding" in self.headers:
            size = int(self.rfile.readline(), 16)
            length += len(self.rfile.read(size + 2)) - 2
            if size == 0:
                break
        _, status, seconds = self.path.split("/")
        time.sleep(float(seconds))
        self.wfile.write(f"HTTP/1.1 {status} X\r\nContent-Length: 6\r\n\r\n{length:6}".encode())

    do_POST = do_GET


class Lines(socketserver.StreamRequestHandler):
    """Greets, and answers only the line `count`, with the number of other lines."""

    def handle(self):
        self.wfile.write(b"hello\n")
        count = 0
        for line in self.rfile:
            if line == b"count\n":
                self.wfile.write(b"%d\n" % count)
            else:
                count += 1


class Server(socketserver.ThreadingTCPServer):
    address_family = socket.AF_INET6
    request_queue_size = 256

    def handle_error(self, *_):
        """Callers give up on purpose."""


def serve(pem):
    servers = [Server(("", port), handler) for port, handler in [(PLAIN, Web), (TLS, Web), (LINES, Lines)]]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    servers[1].socket = context.wrap_socket(servers[1].socket, server_side=True, do_handshake_on_connect=False)
    for server in servers:
        Thread(target=server.serve_forever).start()


def connect(address, port, calls=0):
    """A connection on which so many quick calls have been answered."""
    stream = socket.create_connection((address, port), PAUSE + 30)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if port == TLS:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        stream = context.wrap_socket(stream)
    for _ in range(calls):
        get(stream)
        time.sleep(0.2)
    return stream


def ask(stream, status=200, seconds=0):
    stream.sendall(f"GET /{status}/{seconds} HTTP/1.1\r\nHost: healthy\r\n\r\n".encode())


def expect(stream, status=200, length=0):
    response = http.client.HTTPResponse(stream)
    response.begin()
    assert (response.status, int(response.read())) == (status, length)


def get(stream, status=200, seconds=0):
    ask(stream, status, seconds)
    expect(stream, status)


def sql(address, *statements):
    script = "\n".join(["select pg_sleep(0.1);"] * 10 + [*statements, "select 'done';"])
    command = ["psql", "-Atq", "-v", "ON_ERROR_STOP=1", "-U", "postgres", "-h", address]
    done = subprocess.run(command, input=script, capture_output=True, text=True, timeout=PAUSE + 30, check=False)
    assert done.stdout.endswith("done\n"), done.stderr


def long_poll(address, port):
    get(connect(address, port, 10), seconds=PAUSE)


def give_up(address, port, begin, has_other_calls):
    """Begins a call each second, and gives it up after three."""
    kept, waiting = connect(address, port, 10), []
    for _ in range(PAUSE // 2):
        waiting.append(connect(address, port))
        begin(waiting[-1])
        if len(waiting) > 3:
            waiting.pop(0).close()
        if has_other_calls:
            get(connect(address, port))
        time.sleep(1)
    get(kept)


def quiet(address, port, calls):
    stream = connect(address, port, calls)
    time.sleep(PAUSE)
    get(stream)


def begin_upload(stream):
    stream.sendall(b"POST /200/0 HTTP/1.1\r\nContent-Length: 6000\r\n\r\n" + BODY)


def paused_upload(address, port):
    stream = connect(address, port, 10)
    begin_upload(stream)
    time.sleep(PAUSE)
    stream.sendall(BODY)
    expect(stream, length=6000)


def chunked_upload(address):
    stream = connect(address, PLAIN, 10)
    stream.sendall(b"POST /200/0 HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n")
    for _ in range(3):
        stream.sendall(b"5\r\nhello\r\n")
        time.sleep(PAUSE / 3)
    stream.sendall(b"0\r\n\r\n")
    expect(stream, length=15)


def continued_upload(address):
    stream = connect(address, PLAIN, 10)
    stream.sendall(b"POST /200/0 HTTP/1.1\r\nContent-Length: 3000\r\nExpect: 100-continue\r\n\r\n")
    assert b" 100 " in stream.recv(100)
    time.sleep(PAUSE)
    stream.sendall(BODY)
    expect(stream, length=3000)


def one_way(address, opening, messages):
    stream = connect(address, LINES)
    replies = stream.makefile("rb")
    replies.readline()
    stream.sendall(opening)
    for _ in range(10):
        stream.sendall(b"count\n")
        before = int(replies.readline())
    for _ in range(messages):
        stream.sendall(b"a reading of a sensor\n")
        time.sleep(PAUSE / messages)
    stream.sendall(b"count\n")
    assert int(replies.readline()) == before + messages


def idle_pool(address):
    pool = [connect(address, PLAIN, 3) for _ in range(5)]
    time.sleep(PAUSE)
    for stream in pool:
        get(stream)


def poll(stream):
    ask(stream, seconds=30)


CASES = [
    ("long queries", "postgres", lambda it: sql(it, f"select pg_sleep({PAUSE});")),
    ("long transactions", "postgres", lambda it: sql(it, "begin;", "create temp table t ();", f"\\! sleep {PAUSE}", "commit;")),
    ("long polls", "polls", lambda it: long_poll(it, PLAIN)),
    ("long polls", "polls", lambda it: long_poll(it, TLS)),
    ("polls that are given up", "polls", lambda it: give_up(it, PLAIN, poll, True)),
    ("quiet TLS sockets", "quiet", lambda it: quiet(it, TLS, 0)),
    ("quiet TLS sockets", "quiet", lambda it: quiet(it, TLS, 10)),
    ("paused uploads", "uploads", lambda it: paused_upload(it, PLAIN)),
    ("paused uploads", "uploads", lambda it: paused_upload(it, TLS)),
    ("paused uploads", "uploads", chunked_upload),
    ("paused uploads", "uploads", continued_upload),
    ("uploads that are given up", "uploads", lambda it: give_up(it, PLAIN, begin_upload, False)),
    ("uploads that are given up", "uploads", lambda it: give_up(it, TLS, begin_upload, False)),
    ("one-way streams", "streams", lambda it: one_way(it, b"", 60)),
    ("one-way streams", "streams", lambda it: one_way(it, b"", 1)),
    # Weft knows HTTP/2, and so a client stream of gRPC, by this preface.
    ("one-way streams", "streams", lambda it: one_way(it, b"PRI * HTTP/2.0\r\n", 60)),
    ("idle pools", "pool", idle_pool),
]


def call(addresses):
    runs = {}
    with ThreadPoolExecutor(1000) as threads:
        for name, service, case in CASES:
            for way, address in 2 * list(addresses[service].items()):
                runs.setdefault(name, []).append((way, threads.submit(case, address)))
                time.sleep(0.03)
    results = {name: [{"way": way, "error": repr(it.exception()) if it.exception() else ""} for way, it in each] for name, each in runs.items()}
    print(json.dumps(results))


if sys.argv[1] == "serve":
    serve(sys.argv[2])
else:
    call(json.loads(sys.argv[2]))

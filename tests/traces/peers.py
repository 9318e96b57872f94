"""The clients and servers in Python. The first argument names a function, which gets the others."""

import asyncio
import os
import platform
import queue
import socket
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path

import grpc
import psycopg
import pymysql
import redis
from cases import PORT
from paho.mqtt import client as mqtt

HOST = os.environ["HOST"]
REQUESTS, CONNECTIONS = 20, 8
PAUSE_SECONDS, MESSAGE_INTERVAL_SECONDS = 0.03, 0.13
TLS = ssl.create_default_context(cafile="cert.pem")
GET, RESPONSE_END = b"GET %s HTTP/1.1\r\nHost: web\r\n\r\n", b"\r\n\r\nok"


def version(package: str = "") -> None:
    library = f"{package} {metadata.version(package)}" if package else ssl.OPENSSL_VERSION
    print(f"Python {platform.python_version()}, {library}")


@contextmanager
def timed():
    start, result = time.monotonic_ns(), "ok"
    try:
        yield
    except TimeoutError:
        result = "failed"
    sys.stdout.write(f"call {(time.monotonic_ns() - start) // 1000} {result}\n")


def repeat(call, pause_seconds: float = PAUSE_SECONDS) -> None:
    for _ in range(REQUESTS):
        with timed():
            call()
        time.sleep(pause_seconds)


def https_new(path: str) -> None:
    async def call():
        reader, writer = await asyncio.open_connection(HOST, PORT, ssl=TLS)
        with timed():
            async with asyncio.timeout(2):
                writer.write(GET % path.encode())
                await reader.readuntil(RESPONSE_END)
        writer.close()
        writer.transport.abort()
        await asyncio.sleep(PAUSE_SECONDS)

    for _ in range(CONNECTIONS):
        asyncio.run(call())


def https_connect(session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
    stream = socket.create_connection((HOST, PORT))
    # As in http.client.
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return TLS.wrap_socket(stream, server_hostname=HOST, session=session)


def https_get(stream: ssl.SSLSocket) -> None:
    stream.sendall(GET % b"/")
    assert stream.recv(4096).endswith(RESPONSE_END)


def https_resumed() -> None:
    session = None
    for _ in range(CONNECTIONS):
        with https_connect(session) as stream:
            assert stream.session_reused == (session is not None)
            with timed():
                https_get(stream)
            session = stream.session
        time.sleep(PAUSE_SECONDS)


def https_idle() -> None:
    with https_connect() as stream:
        repeat(lambda: https_get(stream), 1.5)
        assert not stream.recv(1)


def grpc_server(transport: str) -> None:
    sleep = grpc.unary_unary_rpc_method_handler(lambda seconds, _: time.sleep(float(seconds)) or b"ok")
    server = grpc.server(
        ThreadPoolExecutor(REQUESTS), [grpc.method_handlers_generic_handler("Trace", {"Sleep": sleep})]
    )
    if transport == "tls":
        pair = Path("key.pem").read_bytes(), Path("cert.pem").read_bytes()
        server.add_secure_port(f"{HOST}:{PORT}", grpc.ssl_server_credentials([pair]))
    else:
        server.add_insecure_port(f"{HOST}:{PORT}")
    server.start()
    server.wait_for_termination()


def grpc_client(transport: str, mode: str) -> None:
    target, credentials = f"{HOST}:{PORT}", grpc.ssl_channel_credentials(Path("cert.pem").read_bytes())
    with grpc.secure_channel(target, credentials) if transport == "tls" else grpc.insecure_channel(target) as channel:
        grpc.channel_ready_future(channel).result(10)
        sleep = channel.unary_unary("/Trace/Sleep")

        def overlap(number: int) -> None:
            time.sleep(number * 0.05)
            with timed():
                sleep(b"0.3")

        if mode == "sequential":
            repeat(lambda: sleep(b"0.1"))
        else:
            list(ThreadPoolExecutor(REQUESTS).map(overlap, range(REQUESTS)))


def postgres(sslmode: str) -> None:
    with psycopg.connect(f"postgres://postgres:trace@{HOST}:{PORT}?sslmode={sslmode}", autocommit=True) as database:
        repeat(lambda: database.execute("SELECT pg_sleep(0.1)"))


def mariadb() -> None:
    with pymysql.connect(host=HOST, port=PORT, user="root") as database:
        repeat(lambda: database.query("SELECT SLEEP(0.1)"))


def redis_commands() -> None:
    with redis.Redis(HOST, PORT, single_connection_client=True) as client:
        repeat(lambda: client.execute_command("DEBUG", "SLEEP", "0.1"))


def redis_subscriber() -> None:
    with redis.Redis(HOST, PORT).pubsub() as subscriber, redis.Redis(unix_socket_path="socket") as publisher:
        subscriber.subscribe("news")
        assert subscriber.get_message(timeout=2)
        for _ in range(REQUESTS):
            time.sleep(MESSAGE_INTERVAL_SECONDS)
            publisher.publish("news", "hello")
            assert subscriber.get_message(timeout=2)


@contextmanager
def mqtt_connect(host: str, port: int):
    client, connected = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2), queue.Queue()
    client.on_connect = lambda *_: connected.put(None)
    client.connect(host, port)
    client.loop_start()
    connected.get(timeout=2)
    yield client
    client.disconnect()
    client.loop_stop()


def mqtt_stream(client: mqtt.Client, qos: int) -> None:
    for _ in range(REQUESTS):
        client.publish("news", "hello", qos)
        time.sleep(MESSAGE_INTERVAL_SECONDS)


def mqtt_publisher(qos: str) -> None:
    with mqtt_connect(HOST, PORT) as client:
        if qos == "0":
            mqtt_stream(client, 0)
        else:
            repeat(lambda: client.publish("news", "hello", 1).wait_for_publish())


def mqtt_subscriber() -> None:
    with mqtt_connect(HOST, PORT) as subscriber, mqtt_connect("127.0.0.1", 8001) as publisher:
        subscriber.subscribe("news", 1)
        time.sleep(MESSAGE_INTERVAL_SECONDS)
        mqtt_stream(publisher, 1)


globals()[sys.argv[1]](*sys.argv[2:])

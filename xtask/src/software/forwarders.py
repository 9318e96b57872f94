"""The servers of a machine outside the mesh, and their callers: forwarders.py ROLE ARGUMENT..."""

import socket
import sys
import threading
import time


def echo(connection):
    """Answers each byte with the last number of the address that was called."""
    own = connection.getsockname()[0].rsplit(".", 1)[1].encode()
    try:
        while connection.recv(1):
            connection.sendall(own)
    except OSError:
        pass


def serve(port):
    server = socket.create_server(("", int(port)))
    while True:
        threading.Thread(target=lambda it: (echo(it), it.close()), args=[server.accept()[0]]).start()


def serve_one(port):
    """Refuses others while it has a connection, and notes each that it has had."""
    while True:
        with socket.create_server(("", int(port))) as server:
            connection = server.accept()[0]
        with connection, open(f"accepted-{port}", "a", buffering=1) as log:
            print("accepted", file=log)
            echo(connection)


def serve_tftp():
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("", 69))
    while True:
        client = server.recvfrom(99)[1]
        with socket.socket(type=socket.SOCK_DGRAM) as transfer:
            for block in [1, 2]:
                transfer.sendto(bytes([0, 3, 0, block]), client)
                transfer.recv(99)


def connect(host, port):
    return socket.create_connection((host, int(port)), 10)


def ask(connection):
    connection.sendall(b"?")
    answer = connection.recv(99).decode()
    assert answer, "the connection has ended"
    return answer


def call(host, port, count=1):
    for _ in range(int(count)):
        with connect(host, port) as connection:
            print(ask(connection))
        time.sleep(0.2)


def idle(host, port, seconds, keepalive):
    with connect(host, port) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, int(keepalive))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 15)
        ask(connection)
        time.sleep(int(seconds))
        ask(connection)


def occupy(host, port, seconds):
    """Works on one connection while further calls are refused, and then calls twenty times."""
    with connect(host, port) as connection:
        for _ in range(int(seconds) // 5):
            ask(connection)
            try:
                call(host, port)
            except OSError:
                time.sleep(5)
            else:
                sys.exit("the server took a second connection")
    time.sleep(0.2)
    call(host, port, 20)


def tftp(host):
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(10)
        client.sendto(b"\0\1file\0octet\0", (host, 69))
        for block in [1, 2]:
            data, server = client.recvfrom(99)
            assert data == bytes([0, 3, 0, block])
            client.sendto(bytes([0, 4, 0, block]), server)


globals()[sys.argv[1]](*sys.argv[2:])

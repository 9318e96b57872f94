"""Records the cases whose names match the arguments, or all of them. README.md has the format."""

import fcntl
import os
import select
import socket
import struct
import sys
import tempfile
import threading
import time
from collections import deque
from fnmatch import fnmatch
from pathlib import Path
from subprocess import PIPE, Popen, run

from cases import CASES, HERE, PORT, Case

TRACES = HERE.parents[1] / "ebpf/common/traces"
ONE_WAY_SECONDS = 0.010
# From Linux's headers.
ETH_P_ALL, SO_TIMESTAMP, SO_RCVBUFFORCE, TUNSETIFF, IFF_TUN_NO_PI = 3, 29, 33, 0x400454CA, 0x1001


def shell(script: str) -> str:
    return run(["sh", "-ec", script], check=True, stdout=PIPE, text=True, timeout=300).stdout


def reflect(tun: int) -> None:
    """Returns each IPv4 packet after a delay with its addresses swapped, which keeps its checksums."""
    queue = deque()
    while True:
        wait = max(0, queue[0][0] - time.monotonic()) if queue else None
        if select.select([tun], [], [], wait)[0] and (ip := os.read(tun, 2048))[0] >> 4 == 4:
            queue.append((time.monotonic() + ONE_WAY_SECONDS, ip[:12] + ip[16:20] + ip[12:16] + ip[20:]))
        while queue and queue[0][0] <= time.monotonic():
            os.write(tun, queue.popleft()[1])


def start_far_path() -> tuple[str, str]:
    """Returns the path's device and the server's address behind it."""
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"far", IFF_TUN_NO_PI))
    shell("ip address add 192.0.2.1/24 dev far; ip link set far up")
    threading.Thread(target=reflect, args=[tun], daemon=True).start()
    return "far", "192.0.2.2"


def read_segments(capture: socket.socket):
    """Each segment passes the device twice. Yields the passage at the client's side."""
    while select.select([capture], [], [], 0)[0]:
        ip, ancillary, _, link = capture.recvmsg(1 << 17, 64)
        if ip[0] != 0x45 or ip[9] != socket.IPPROTO_TCP:
            continue
        source, destination = struct.unpack_from("!HH", ip, 20)
        sent = link[2] == socket.PACKET_OUTGOING
        client_port, server_port = (source, destination) if sent else (destination, source)
        if server_port == PORT:
            seconds, micros = struct.unpack("ll", ancillary[0][2])
            yield seconds * 10**6 + micros, client_port, sent, ip[20:]


def format_segments(segments: list):
    numbers, initial = {}, {}
    for at, port, sent, tcp in segments:
        seq, ack, offset, bits = struct.unpack_from("!IIBB", tcp, 4)
        payload = tcp[(offset >> 4) * 4 :]
        flags = "".join(name for name, bit in [("S", 2), ("F", 1), ("R", 4)] if bits & bit)
        if "S" in flags:
            initial[port, sent] = seq
            if sent:
                numbers[port] = max(numbers.values(), default=-1) + 1
        if flags or payload:
            seq = (seq - initial[port, sent]) % 2**32
            ack = (ack - initial[port, not sent]) % 2**32 if bits & 16 else 0
            header = f"{at - segments[0][0]} {numbers[port]} {'>' if sent else '<'} {flags or '-'}"
            yield f"{header} {seq} {ack} {len(payload)} {payload[:16].hex() or '-'}"


def record(name: str, case: Case) -> None:
    shell("ip link set lo mtu 1500 up")
    device, os.environ["HOST"] = start_far_path() if name.endswith("-far") else ("lo", "127.0.0.1")
    shell(
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem"
        " -subj /CN=server -addext subjectAltName=IP:$HOST 2>/dev/null"
    )
    with open("server.log", "w") as log:
        server = Popen(["sh", "-ec", case.server.script], stdout=log, stderr=log)
    while not shell(f"ss -Hltn sport = {PORT}"):
        if server.poll() is not None:
            sys.exit(f"failed to start the server: {Path('server.log').read_text()}")
        time.sleep(0.1)
    capture = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
    capture.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
    capture.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 26)
    capture.bind((device, ETH_P_ALL))
    # Servers listen before they are ready, and close after their client has ended.
    time.sleep(1)
    calls = shell(case.client.script).splitlines()
    time.sleep(0.3)
    lines = [
        f"# server: {shell(case.server.version).strip()}",
        f"# client: {shell(case.client.version).strip()}",
        f"# {case.description}",
        *calls,
        *format_segments(sorted(read_segments(capture), key=lambda it: it[0])),
    ]
    (TRACES / f"{name}.txt").write_text("\n".join(lines) + "\n")


def record_isolated(name: str) -> bool:
    """The PID namespace ends the servers with the case."""
    print(name, flush=True)
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        unshare = ["unshare", "--net", "--ipc", "--pid", "--kill-child", "--mount-proc"]
        command = [*unshare, sys.executable, "-B", __file__, "--inside", name]
        return run(command, cwd=folder, check=False).returncode == 0


if sys.argv[1:2] == ["--inside"]:
    record(sys.argv[2], CASES[sys.argv[2]])
else:
    names = [name for name in CASES if any(fnmatch(name, it) for it in sys.argv[1:] or ["*"])]
    if not names:
        sys.exit(f"no case matches: choose from {', '.join(CASES)}")
    if failed := [name for name in names if not record_isolated(name)]:
        sys.exit(f"failed to record {', '.join(failed)}")

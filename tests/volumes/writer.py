"""Counts in SQLite and in a mapped file, and checks at each start that both have every write that it has acknowledged.

/srv is a folder that all hosts share. The argument names the stage of a move that it prolongs while /srv/gate exists.
"""

import fcntl
import hashlib
import mmap
import os
import signal
import sqlite3
import sys
import time
from pathlib import Path

STAGE = sys.argv[1]
GATE, ACKNOWLEDGED, BROKEN = Path("/srv/gate"), Path("/srv", STAGE), Path("/srv/broken")


def check(holds: bool, problem: str) -> None:
    if not holds:
        BROKEN.write_text(f"{STAGE} on {os.environ['WEFT_NODE']}: {problem}")


def linger(stage: str) -> None:
    while STAGE == stage and GATE.exists():
        time.sleep(0.1)


def replace_ballast() -> None:
    """Takes 24 s at 1 Mbit/s."""
    noise = os.urandom(3_000_000)
    Path("new").write_bytes(hashlib.sha256(noise).digest() + noise)
    os.rename("new", "ballast")


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.chdir("/mnt")
acknowledged = ACKNOWLEDGED.open("ab", buffering=0)
try:
    fcntl.flock(acknowledged, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    check(False, "another copy runs")
linger("starting")
database = sqlite3.connect("db", isolation_level=None)
database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS rows (number INTEGER PRIMARY KEY)")
file = os.open("mapped", os.O_RDWR | os.O_CREAT)
os.ftruncate(file, 8)
mapped = mmap.mmap(file, 8)
count = ACKNOWLEDGED.stat().st_size
found = database.execute("SELECT count(*) FROM rows").fetchone()[0], int.from_bytes(mapped[:], "big")
check(min(found) >= count, f"{found} of {count} writes")
check(database.execute("PRAGMA integrity_check").fetchone()[0] == "ok", "the database is damaged")
if Path("ballast").exists():
    ballast = Path("ballast").read_bytes()
    check(hashlib.sha256(ballast[32:]).digest() == ballast[:32], "the ballast is damaged")
    os.remove("ballast")
if STAGE == "copying":
    replace_ballast()
while not signal.sigtimedwait([signal.SIGTERM], 0.5):
    count += 1
    database.execute("REPLACE INTO rows VALUES (?)", [count])
    database.execute("PRAGMA wal_checkpoint")
    mapped[:] = count.to_bytes(8, "big")
    acknowledged.write(b".")
linger("stopping")
if STAGE == "finishing" and GATE.exists():
    replace_ballast()

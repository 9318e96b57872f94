"""Counts visits in redis and in PostgreSQL. With the argument `migrate`, it creates the table and exits."""

import json
import os
import socket
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg2

TABLE = "CREATE TABLE IF NOT EXISTS visits (id serial)"
env = os.environ.get


def query(statement):
    password = env("DB_PASSWORD") or Path(env("DB_PASSWORD_FILE")).read_text().strip()
    database = psycopg2.connect(host=env("DB_HOST"), user="postgres", password=password, connect_timeout=5)
    with closing(database), database, database.cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchone()[0]


def visit():
    if not env("MIGRATED"):
        query(TABLE)
    with socket.create_connection((env("CACHE_HOST"), 6379), timeout=5) as cache:
        cache.sendall(b"INCR visits\r\n")
        count = int(cache.makefile().readline().lstrip(":"))
    rows = query("INSERT INTO visits DEFAULT VALUES RETURNING id")
    return {"version": env("VERSION"), "postgres": rows, "redis": count}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/ready":
            status, body = 200 if self.headers["X-Probe"] == "ready" else 403, {}
        else:
            try:
                status, body = 200, visit()
            except (psycopg2.Error, OSError) as error:
                status, body = 503, {"error": str(error)}
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


if sys.argv[1:] == ["migrate"]:
    query(TABLE)
else:
    ThreadingHTTPServer(("", int(env("PORT", "8000"))), Handler).serve_forever()

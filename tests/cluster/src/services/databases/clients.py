"""Writes to `db-leader` and to this node's instance, and records the responses of primaries for history.rs."""

import contextlib
import os
import threading
import time
import uuid

import psycopg2

SERVER = "rtrim(pg_read_file('/proc/sys/kernel/hostname'), E'\\n')"
TIMELINE = "left(pg_walfile_name(pg_current_wal_lsn()), 8)"
PROBE = f"SELECT {SERVER}, {TIMELINE}, '-' WHERE NOT pg_is_in_recovery()"
INSERT = f"INSERT INTO commits VALUES (%s) RETURNING {SERVER}, {TIMELINE}, id"

os.umask(0)
history = os.open(f"{os.environ['DIR']}/history", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)


def request(cursor, host, *statement):
    sent = time.time()
    cursor.execute(*statement)
    row = cursor.fetchone()
    if row:
        os.write(history, f"{os.uname().nodename} {host} {sent} {time.time()} {' '.join(row)}\n".encode())
    return row


def run(host, writes):
    # Statements have no timeout, and a connection to a replica is kept: the proxy must close stale connections.
    while True:
        try:
            with contextlib.closing(psycopg2.connect(host=host, user="postgres", dbname="app")) as connection:
                connection.autocommit = True
                cursor, is_primary = connection.cursor(), False
                while True:
                    statement = (INSERT, [uuid.uuid4().hex]) if writes and is_primary else (PROBE,)
                    is_primary = request(cursor, host, *statement)
                    time.sleep(0.1)
        except psycopg2.Error:
            time.sleep(0.5)


for host in os.environ["HOSTS_" + os.environ["BERTH_NODE"]].split():
    threading.Thread(target=run, args=(host, True)).start()
    # A deposed primary has no synchronous replica and acknowledges no commit, so only a reader can detect it.
    if host != "db-leader":
        threading.Thread(target=run, args=(host, False)).start()

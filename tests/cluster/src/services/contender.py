"""Competes for a lock through Consul's API, and appends each operation to $DIR/history until $DIR/stop exists."""

import base64
import http.client
import json
import os
import random
import time

DIR = os.environ["DIR"]
TTL_S = 2
# As in Consul, a session lasts for twice its TTL after a renewal.
LIFETIME_NS = 2 * TTL_S * 10**9
# All contenders act at multiples of this interval, so that their calls overlap.
INTERVAL_S = 0.1


def call(method, path, body=None):
    connection = http.client.HTTPConnection("berth", 8500, timeout=8)
    try:
        connection.request(method, "/v1/" + path, body)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except (OSError, http.client.HTTPException):
        return None, ""
    finally:
        connection.close()


def next_turn():
    time.sleep(INTERVAL_S - time.monotonic() % INTERVAL_S)
    return time.monotonic_ns()


def record(action, called, **fields):
    line = json.dumps({"action": action, "called": called, "returned": time.monotonic_ns(), **fields})
    with open(DIR + "/history", "a") as history:
        history.write(line + "\n")


def read(query=""):
    """Returns the lock's entry, or an empty one if the read has failed."""
    called = next_turn()
    status, body = call("GET", "kv/lock" + query)
    if status == 404:
        record("read", called)
    if status != 200:
        return {}
    [entry] = json.loads(body)
    value = int(base64.b64decode(entry["Value"]))
    record("read", called, session=entry.get("Session"), value=value, acquisitions=entry["LockIndex"])
    return entry


def write(action, session):
    """Returns whether the write was applied, or None if that is unknown."""
    called = next_turn()
    status, body = call("PUT", f"kv/lock?{action}={session}", str(called))
    applied = json.loads(body) if status == 200 else None
    record(action, called, session=session, value=called, applied=applied)
    return applied


# Watches the lock with blocking reads, without renewing, until the session has lost it.
def let_expire(session):
    entry = read()
    while entry.get("Session") == session:
        entry = read(f"?index={entry['ModifyIndex']}")
    if entry:
        open(DIR + "/expired", "w").close()


# Makes random calls until the test stops or a write's outcome is unknown, and then destroys the session.
# `renewed` is when the request that created or last renewed the session was sent.
def use_session(session, renewed):
    holds = False
    while not os.path.exists(DIR + "/stop"):
        # Any call is possible, but reads and the call that would move the lock are more likely.
        action = random.choice(["read", "renew", "acquire", "release"] + 3 * ["read", "release" if holds else "acquire"])
        if action == "read":
            read()
        elif action == "renew":
            called = next_turn()
            status, _ = call("PUT", "session/renew/" + session)
            if status in (200, 404):
                record("renew", called, session=session, valid=status == 200)
            if status == 200:
                renewed = called
        elif (applied := write(action, session)) is None:
            break
        elif applied and action == "acquire" and not os.path.exists(DIR + "/expired"):
            let_expire(session)
        else:
            holds = applied and action == "acquire"
    # The earliest time at which the session can end: by the request below, or by expiring before it.
    may_end = min(time.monotonic_ns(), renewed + LIFETIME_NS)
    while call("PUT", "session/destroy/" + session)[0] != 200:
        next_turn()
    record("end", may_end, session=session)


def main():
    os.umask(0)
    while not os.path.exists(DIR + "/stop"):
        called = next_turn()
        status, body = call("PUT", "session/create", json.dumps({"TTL": f"{TTL_S}s", "LockDelay": "0s"}))
        if status == 200:
            use_session(json.loads(body)["ID"], called)
    with open(DIR + "/stopped", "a") as stopped:
        stopped.write("\n")
    # A service instance that exited would be restarted.
    time.sleep(3600)


main()

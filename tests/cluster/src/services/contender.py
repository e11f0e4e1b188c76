"""Competes for a lock through Consul's API, and appends each operation to $DIR/history until $DIR/stop exists."""

import base64
import http.client
import json
import os
import random
import time

DIR = os.environ["DIR"]
TTL_S = 2
LIFETIME_NS = 2 * TTL_S * 10**9
# All contenders act at multiples of this interval, so that their calls overlap.
INTERVAL_S = 0.1


def call(method, path, body=None):
    connection = http.client.HTTPConnection("berth", 8500, timeout=3)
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


def read(called):
    status, body = call("GET", "kv/lock")
    if status == 404:
        record("read", called)
    elif status == 200:
        [entry] = json.loads(body)
        value = int(base64.b64decode(entry["Value"]))
        record("read", called, session=entry.get("Session"), value=value, acquisitions=entry["LockIndex"])


def write(action, session, called):
    """Returns whether the session can still be used."""
    status, body = call("PUT", f"kv/lock?{action}={session}", str(called))
    outcome = body.strip() if status == 200 else "invalid" if "invalid session" in body else "unknown"
    record(action, called, session=session, value=called, outcome=outcome)
    return status == 200


def use_session(session, renewed, actions):
    while not os.path.exists(DIR + "/stop"):
        called, action = next_turn(), random.choice(actions)
        if action == "read":
            read(called)
        elif action == "renew":
            status, _ = call("PUT", "session/renew/" + session)
            if status in (200, 404):
                record("renew", called, session=session, valid=status == 200)
            if status == 200:
                renewed = called
        elif not write(action, session, called):
            break
    may_end = min(time.monotonic_ns(), renewed + LIFETIME_NS)
    while call("PUT", "session/destroy/" + session)[0] != 200:
        next_turn()
    record("end", may_end, session=session)


def main():
    os.umask(0)
    actions = ["read", "read", "read", "acquire", "release"]
    # One instance lets its sessions expire.
    if os.environ["INDEX"] != "0":
        actions.append("renew")
    while not os.path.exists(DIR + "/stop"):
        called = next_turn()
        status, body = call("PUT", "session/create", json.dumps({"TTL": f"{TTL_S}s", "LockDelay": "0s"}))
        if status == 200:
            use_session(json.loads(body)["ID"], called, actions)
    with open(DIR + "/stopped", "a") as stopped:
        stopped.write("\n")
    time.sleep(3600)


main()

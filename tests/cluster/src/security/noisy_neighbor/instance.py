"""A service instance for the noisy-neighbor test. Usage: instance.py ROLE LOG

It serves port 8080, and appends a line to LOG for each thing that it has tried.
"""

import http.client
import socket
import struct
import sys
import threading
import time

role, log = sys.argv[1], open(sys.argv[2], "a", buffering=1)


def put(connection):
    connection.request("PUT", "/v1/kv/a", b"1")
    response = connection.getresponse()
    return response.status, response.read()


def abandon_reads():
    """Resets blocking reads, each of which resets a stream on the node's connection to a server."""
    while True:
        connections = [socket.create_connection(("berth", 8500)) for _ in range(12)]
        for connection in connections:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.sendall(b"GET /v1/kv/a?index=999999 HTTP/1.1\r\nHost: berth\r\n\r\n")
        time.sleep(0.003)
        for connection in connections:
            connection.close()
        print("abandoned", file=log)


def flood_writes():
    """Writes the largest values, which count most toward the rate limit."""
    connection = http.client.HTTPConnection("berth", 8500)
    while True:
        connection.request("PUT", "/v1/kv/large", bytes(200_000))
        response = connection.getresponse()
        response.read()
        print("wrote", response.status, file=log)
        time.sleep(0.2)


def fill_proxy():
    """Writes to connections that the service never reads."""
    connections = [socket.create_connection(("evil", 8080)) for _ in range(50)]
    while True:
        for connection in connections:
            try:
                connection.send(bytes(1 << 20), socket.MSG_DONTWAIT)
            except OSError:
                pass
        print("filled", file=log)
        time.sleep(0.2)


def work():
    """Writes a key and calls its own service ten times a second."""
    connection = http.client.HTTPConnection("berth", 8500)
    while True:
        with socket.create_connection((socket.gethostname(), 8080)):
            server.accept()[0].close()
        print(*put(connection), file=log)
        time.sleep(0.1)


def persist(attack):
    while True:
        try:
            attack()
        except (OSError, http.client.HTTPException):
            time.sleep(0.01)


server = socket.create_server(("", 8080), backlog=1024)
if role == "good":
    work()
for attack in [abandon_reads, flood_writes, fill_proxy]:
    threading.Thread(target=persist, args=[attack]).start()

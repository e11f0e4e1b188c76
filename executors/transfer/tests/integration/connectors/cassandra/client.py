"""Runs one CQL statement for each line of JSON on stdin, and prints the rows or the error as JSON."""

import json
import ssl
import sys

from cassandra.auth import PlainTextAuthProvider
from cassandra.cluster import Cluster

context = ssl.create_default_context(cafile="ca.pem")
context.load_cert_chain("client.pem")
session = None
for line in sys.stdin:
    try:
        if session is None:
            auth = PlainTextAuthProvider("cassandra", "cassandra")
            cluster = Cluster(port=int(sys.argv[1]), ssl_context=context, auth_provider=auth, protocol_version=4)
            session = cluster.connect()
        rows = session.execute(json.loads(line), timeout=120)
        reply = {"Ok": "\n".join(" ".join(map(str, row)) for row in rows)}
    except Exception as error:
        reply = {"Err": repr(error)}
    print(json.dumps(reply), flush=True)

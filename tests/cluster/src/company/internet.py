"""Plays the internet: a web server on ports 80 and 443 with a file, a package index and receivers of webhooks.

It runs in a directory that has `site.pem` and `site.key`, and prints each request to stderr.
"""

import ssl
import threading
import zipfile
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

Path("file").write_text("from the internet\n")
Path("simple/alpha").mkdir(parents=True)
with zipfile.ZipFile("simple/alpha/alpha-1-py3-none-any.whl", "w") as wheel:
    wheel.writestr("alpha.py", "print('from the internet')")
    wheel.writestr("alpha-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: alpha\nVersion: 1\n")
    wheel.writestr("alpha-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
    wheel.writestr("alpha-1.dist-info/RECORD", "")


class Handler(SimpleHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(307 if self.path == "/moved" else 200)
        self.send_header("location", "/followed")
        self.send_header("content-length", "0")
        self.end_headers()


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("site.pem", "site.key")
plain, secure = (ThreadingHTTPServer(("127.0.0.1", port), Handler) for port in [80, 443])
secure.socket = context.wrap_socket(secure.socket, server_side=True)
threading.Thread(target=plain.serve_forever).start()
Path("ready").touch()
secure.serve_forever()

"""Answers with its own name and the client's address, which nginx passes in `X-Real-IP`."""

import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.end_headers()
        self.wfile.write(f"{sys.argv[1]} greets {self.headers['X-Real-IP']}\n".encode())


ThreadingHTTPServer(("", int(os.environ["BERTH_PORT_HTTP"])), Handler).serve_forever()

"""A web application with a health check and a Prometheus counter.

It needs no shutdown handler, because Berth lets requests finish before it sends SIGTERM.
"""

import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    greetings = 0
    lock = threading.Lock()

    def do_GET(self):
        if self.path == "/healthz":
            self.respond("ok\n")
        elif self.path == "/metrics":
            self.respond(f"# TYPE greetings_total counter\ngreetings_total {Handler.greetings}\n")
        else:
            self.greet()

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.greet()

    def greet(self):
        with Handler.lock:
            Handler.greetings += 1
        self.respond(f"Hello from {os.environ['INSTANCE']} on {os.environ['BERTH_NODE']}\n")

    def respond(self, text):
        body = text.encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


Server(("", int(os.environ["BERTH_PORT_HTTP"])), Handler).serve_forever()

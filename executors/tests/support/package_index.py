"""A package index (PEP 503) for tests. Prints its port, and serves until stdin is closed.

Every package has the versions 1 and 2, and one module with a `VERSION`. Paths under /private/ need credentials.
A request for a package's versions is appended to the file `requests`, and waits while the file `hold` exists.
"""

import base64
import hashlib
import io
import sys
import threading
import time
import zipfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

CREDENTIALS = "Basic " + base64.b64encode(b"ann:s3cr3t/p@ss").decode()


def wheel(name, version):
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}.py": f"VERSION = {version}\ndef main(): print('tool', VERSION)\n",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": f"[console_scripts]\n{name} = {name}:main\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in [*files, f"{info}/RECORD"])
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for path, text in files.items():
            archive.writestr(zipfile.ZipInfo(path), text)
    return content.getvalue()


def link(name, version):
    file = f"{name}-{version}-py3-none-any.whl"
    return f'<a href="{file}#sha256={hashlib.sha256(wheel(name, version)).hexdigest()}">{file}</a>'


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        _, area, name, file = self.path.split("/")
        if area == "private" and self.headers["Authorization"] != CREDENTIALS:
            return self.send_error(401)
        if file:
            body = wheel(name, file.split("-")[1])
        else:
            with open("requests", "a") as requests:
                print(name, file=requests)
            while Path("hold").exists():
                time.sleep(0.01)
            body = (link(name, 1) + link(name, 2)).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/zip" if file else "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET


server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
sys.stdin.read()

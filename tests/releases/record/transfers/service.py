"""`service.py HOST PORT` serves the files in `web/`, and accepts jobs as Livy, YARN and a custom service do.

Each submission is a line of `jobs.ndjson`. The jobs run until the file `finished` exists.
"""

import hashlib
import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

JOBS = Path("jobs.ndjson")


def describe_job(path: str) -> object:
    """Returns the answer to a request about a job, or None if there is no such job."""
    jobs: list[dict[str, Any]] = [json.loads(line) for line in JOBS.read_text().splitlines()]
    is_finished = Path("finished").exists()

    if path.startswith("/ws/v1/cluster/apps"):
        tagged = [job for job in jobs if "application-tags" in job]
        state = {"state": "FINISHED" if is_finished else "RUNNING", "finalStatus": "SUCCEEDED"}
        tags = {job["application-id"]: ",".join(job["application-tags"]["tag"]) for job in tagged}
        applications = [{"id": number, "applicationTags": text, **state} for number, text in tags.items()]
        return {"apps": {"app": applications}} if path.endswith("/apps") else {"app": applications[0]}

    name = path.split("/")[2]
    for number, job in enumerate(jobs):
        if name in (job.get("name"), str(number)):
            return {
                "id": number,
                "name": job["name"],
                "state": "success" if is_finished else "running",
                "log": [],
            }
    return None


class Handler(BaseHTTPRequestHandler):
    def reply(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        path = self.path.split("?")[0]
        if path == "/latest/report.csv":
            self.reply(302, Location="/web/report.csv")
        elif path == "/web/report.csv":
            content = Path("web/report.csv").read_bytes()
            self.reply(200, content, ETag=f'"{hashlib.sha256(content).hexdigest()}"')
        elif job := describe_job(path):
            self.reply(200, json.dumps(job).encode())
        else:
            self.reply(404)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        number = len(JOBS.read_text().splitlines())
        if self.path.endswith("/new-application"):
            self.reply(200, json.dumps({"application-id": f"application_1_{number}"}).encode())
            return

        with JOBS.open("a") as jobs:
            jobs.write(body + "\n")
        self.reply(201, json.dumps({"id": number}).encode())

    def log_message(self, format: str, *arguments: object) -> None:
        pass


if __name__ == "__main__":
    ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()

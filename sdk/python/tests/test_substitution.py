"""A parameter or a secret reaches the program that needs it with its value, and nobody else."""

import threading
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from cluster import Cluster, shell

import berth

PASSWORD = "p@ss/w0rd:&"


def test_every_program_reads_a_number_alike(client: berth.Client) -> None:
    script = 'echo "${params.n} $((BERTH_PARAM_N + 1)) ${params.rate} ${params.code}"'
    params = {"n": {"type": "integer"}, "rate": {"type": "float"}, "code": {"type": "text"}}
    child = berth.Job("numbers", params=params)
    child.add("work", exec={"command": ["sh", "-c", script]})
    client.apply(child)

    given = {"n": "010", "rate": "+.5", "code": "007"}
    parent = berth.Job("caller")
    parent.add("call", job={"name": "numbers", "params": given})
    client.run(parent)
    client.run("numbers", given)

    runs = list(client.runs(job="numbers"))
    assert [[line.text for line in client.logs(run)] for run in runs] == [["10 11 0.5 007"]] * 2


class Protected(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        expected = "Basic " + b64encode(f"ann:{PASSWORD}".encode()).decode()
        is_known = self.headers["Authorization"] == expected and self.path == "/a.csv?expires=1&sig=a%2Fb"
        self.send_response(200 if is_known else 403)
        self.send_header("Content-Length", "3")
        self.end_headers()
        self.wfile.write(b"id\n")


def test_download_takes_its_credentials_from_secrets(cluster: Cluster, client: berth.Client) -> None:
    cluster.berth("secret set files/password --tenant acme", PASSWORD.encode())
    cluster.berth("secret set files/query --tenant acme", b"expires=1&sig=a%2Fb")
    with ThreadingHTTPServer(("127.0.0.1", 0), Protected) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{server.server_port}/a.csv"
        url = f"http://ann:${{secrets.files/password}}@{address}?${{secrets.files/query}}"

        job = shell("download", 'cat "${run.dir}/a.csv"', after=["copy"])
        job.add("ready", wait={"for": [{"http": url}, {"exists": url}], "timeout": "1m"})
        job.add("copy", transfer={"from": url, "to": "${run.dir}/"}, after=["ready"])
        run = client.run(job)
        server.shutdown()

    lines = [line.text for line in client.logs(run)]
    assert "id" in lines and "w0rd" not in f"{lines} {run.view}"

    literal = berth.Job("literal")
    literal.add("copy", transfer={"from": f"http://ann:hunter22@{address}", "to": "${run.dir}/"})
    with pytest.raises(berth.Invalid, match="berth secret set"):
        client.validate(literal)

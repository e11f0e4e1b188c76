"""The cloud vendors' own SDKs find a task's credentials. Only the issuer of tokens is a stand-in.

A node lends its cloud identities to tasks through a local token server. `Issuer` plays all three clouds, and
issues tokens such as `aws-7` that expire after 10 s, so that a test can see a renewal.
"""

import itertools
import json
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, wait_until, write

import berth

SDKS = """
import boto3, google.auth, google.auth.transport.requests, os, time, urllib.request
from azure.identity import DefaultAzureCredential

aws = boto3.Session().get_credentials()
first = aws.get_frozen_credentials().token
azure = DefaultAzureCredential().get_token("https://storage.azure.com/.default").token
google_credentials, _ = google.auth.default()
google_credentials.refresh(google.auth.transport.requests.Request())
while aws.get_frozen_credentials().token == first:
    time.sleep(0.2)
assert boto3.client("s3").meta.endpoint_url == "https://s3.example.com"
print("tokens", first[:3], azure[:5], google_credentials.token[:6])
try:
    urllib.request.urlopen(os.environ["IDENTITY_ENDPOINT"].rsplit("/", 2)[0] + "/guess/aws")
except OSError as error:
    print(error)
"""
# An expression with which a task fetches its AWS credentials, as JSON.
TOKEN = "urllib.request.urlopen(os.environ['AWS_CONTAINER_CREDENTIALS_FULL_URI'], timeout=20).read()"
# Holds 200 idle connections to the token server, and asks for a token only after SIGTERM, in its grace
# period.
AWKWARD = f"""
import os, signal, socket, time, urllib.request
url = urllib.parse.urlsplit(os.environ["AWS_CONTAINER_CREDENTIALS_FULL_URI"])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
idle = [socket.create_connection((url.hostname, url.port)) for _ in range(200)]
signal.sigwait([signal.SIGTERM])
time.sleep(1)
print({TOKEN})
"""
_numbers = itertools.count()


class Issuer(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        cloud, expiry = self.path.split("/")[1].partition("?")[0], int(time.time()) + 10
        token = f"{cloud}-{next(_numbers)}"
        aws = {"AccessKeyId": "id", "SecretAccessKey": "key", "Token": token}
        times = {"Expiration": datetime.fromtimestamp(expiry, UTC).isoformat(), "expires_on": str(expiry)}
        body = json.dumps({**aws, **times, "access_token": token, "expires_in": 10}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(scope="module")
def node(cluster: Cluster) -> Iterator[dict[str, Any]]:
    """Starts a node that lends three identities, and returns the fields that put a task on it."""
    issuer = ThreadingHTTPServer(("127.0.0.1", 0), Issuer)
    threading.Thread(target=issuer.serve_forever, daemon=True).start()
    policy = ""
    for name, kind, auth in [
        ("aws", "s3", "container"),
        ("azure", "az", "managed-identity"),
        ("google", "gs", "metadata"),
    ]:
        policy += (
            f"[[policy.identities]]\nname = '{name}'\ntenants = ['acme']\nkind = '{kind}'\nauth = '{auth}'\n"
        )
        policy += f"authority = 'http://127.0.0.1:{issuer.server_port}/{name}'\n"
        own = {"s3": "--endpoint https://s3.example.com", "az": "--account lake", "gs": ""}[kind]
        cluster.berth(
            f"connection set {name} --tenant acme --kind {kind} --auth node --identity {name} {own}"
        )
    (cluster.dir / "cloud.toml").write_text(policy)
    cluster.start_agent("cloud", f"--config={cluster.dir}/cloud.toml")
    wait_until("the node", lambda: len(cluster.berth("node list")["nodes"]) > 1)
    yield {"constraints": "name == cloud"}
    cluster.berth("node cordon cloud")
    issuer.shutdown()


def run(client: berth.Client, name: str, **fields: Any) -> str:
    """Returns the status, the reason for a failure and the log of a job with one task."""
    job = berth.Job(name)
    fields.setdefault("timeout", "4m")
    job.add("work", **fields)
    run = client.wait(client.start(job), check=False)
    return "\n".join(
        [run.status, str(run.view.steps[0].first_failure), *(line.text for line in client.logs(run))]
    )


def test_sdks_find_and_renew_the_tokens_of_node_identities(
    client: berth.Client, node: dict[str, Any]
) -> None:
    python = {"code": SDKS, "requirements": ["boto3", "azure-identity", "google-auth", "requests"]}
    output = run(client, "sdks", python=python, connections=["aws", "azure", "google"], **node)
    assert output.startswith("succeeded") and "tokens aws azure google\nHTTP Error 403" in output, output


def test_node_policy_applies(cluster: Cluster, client: berth.Client, node: dict[str, Any]) -> None:
    cluster.berth("connection set other --tenant acme --kind s3 --auth node --identity unknown")
    output = run(client, "denied", exec={"command": ["true"]}, connections="other", **node)
    assert "no identity `unknown` for tenant `acme`" in output, output


def test_keys_become_variables_unless_that_is_ambiguous(
    cluster: Cluster, client: berth.Client, node: dict[str, Any]
) -> None:
    for name in ["first", "second"]:
        cluster.berth(f"connection set {name} --tenant acme --kind s3 --account {name}-id", b"the-secret-key")

    # Prints the key's ID and the secret's length: 14 for "the-secret-key", or 0 if it is not set.
    show = {"command": ["sh", "-c", 'echo "key: $AWS_ACCESS_KEY_ID $${#AWS_SECRET_ACCESS_KEY}"']}
    assert "key: first-id 14" in run(client, "keys", exec=show, connections="first")
    assert "key: own 0" in run(
        client, "keys", exec=show, connections="first", env={"AWS_ACCESS_KEY_ID": "own"}
    )
    assert (
        "uses neither by default\n" in run(client, "keys", exec=show, connections=["first", "second"]) + "\n"
    )
    assert "use one per task" in run(client, "keys", exec=show, connections=["first", "aws"], **node)


def test_other_fields_bring_no_credentials(
    cluster: Cluster, client: berth.Client, node: dict[str, Any]
) -> None:
    cluster.berth("connection set named --tenant acme --kind s3 --account id", b"the-secret-key")
    for name in ["named", "aws"]:
        check = {"command": ["sh", "-c", "! env | grep ^AWS_ && test ! -e ../connections"]}
        output = run(client, "field", exec=check, env={"U": f"${{connections.{name}.user}}"}, **node)
        assert output.startswith("succeeded"), output


def test_token_server_is_unnoticeable(client: berth.Client, node: dict[str, Any]) -> None:
    fields: dict[str, Any] = {"connections": "aws", **node}

    # `os.wait()` raises `ChildProcessError` only if the token server is not a child of the task.
    code = "import os; print(os.listdir()); os.wait()"
    output = run(client, "children", python={"code": code}, timeout="20s", **fields)
    assert "['__main__.py']" in output and "ChildProcessError" in output, output
    assert "start_failed" in run(client, "absent", exec={"command": ["absent"]}, **fields).lower()


def test_tokens_last_as_long_as_the_task(client: berth.Client, node: dict[str, Any]) -> None:
    fields: dict[str, Any] = {"files": {"a.py": AWKWARD}, "timeout": "5s", "stop_grace": "10m", **node}
    command = {"command": ["sh", "-c", "python3 a.py; true"]}
    assert "AccessKeyId" in run(client, "grace", exec=command, connections="aws", **fields)


def test_result_cannot_contain_a_token(cluster: Cluster, node: dict[str, Any], tmp_path: Path) -> None:
    flows = f"""
    import berth, os, urllib.request
    @berth.task(connections=["aws"], **{node})
    def work(length):
        return {TOKEN}[:length]
    @berth.job
    def token(length: int): work(length)
    """

    # The first 5 bytes of the response end before the token, and 999 bytes include it.
    line = "berth job run flows.py --wait -p length="
    cluster.check(write(tmp_path, {"flows.py": flows}), f"{line}5")
    cluster.check(tmp_path, f"{line}999", "a connection's token", succeeds=False)


def test_token_stays_out_of_logs_and_outputs(client: berth.Client, node: dict[str, Any]) -> None:
    script = 'echo "token=$(cat ../connections/aws.token)" | tee $BERTH_OUTPUT'
    output = run(client, "leak", exec={"command": ["sh", "-c", script]}, connections="aws", **node)
    assert not output.startswith("succeeded") and "token=****" in output and "aws-" not in output, output

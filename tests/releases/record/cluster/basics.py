"""The tenant `shop`, with one of everything that a cluster stores, and the attempts of the last minute."""

import json
import shutil
import time
from functools import partial
from pathlib import Path

from .dates import APPROVAL
from .host import DATA, ROOT, SOURCES, Host, wait_until, write
from .specs import RESOURCES, job, shell

TENANT = "shop"
SECRET = "s3cret-of-the-shop"
PASSWORD = "password-of-the-crm"
SERVER = """\
import http.server, json, os, socket, urllib.request
if not os.path.exists("/srv/data/crashed"):
    open("/srv/data/crashed", "w")
    exit(1)

def put(path, body):
    request = urllib.request.Request(f"http://berth:8500/v1/{path}", body, method="PUT")
    return json.load(urllib.request.urlopen(request))

session = put("session/create", b'{"TTL": "600s"}')["ID"]
put(f"kv/leader?acquire={session}", b"web-0")
notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
notify.sendto(b"READY=1\\nSTATUS=serving", os.environ["NOTIFY_SOCKET"])
http.server.test(http.server.SimpleHTTPRequestHandler, port=int(os.environ["BERTH_PORT_HTTP"]))
"""
GATED = """\
echo "$BERTH_TENANT/$BERTH_JOB started" >> /srv/data/ran
echo before the gate
until test -e "/srv/data/gate-$BERTH_JOB"; do sleep 0.2; done
echo after the gate
echo "answer=42" >> "$BERTH_OUTPUT"
"""


def command(host: Host, *arguments: str, stdin: str = "", code: int = 0) -> str:
    return host.berth(*arguments, "--tenant", TENANT, stdin=stdin, code=code)


def create(host: Host) -> None:
    _access(host)
    _jobs(host)
    _python(host)

    service = {
        "kind": "Service",
        "name": "web",
        "exec": {"command": ["python3", "-u", "-c", SERVER]},
        "env": {"KEY": "${secrets.api-key}"},
        "resources": {**RESOURCES, "memory": "64Mi"},
        "ports": {"http": {"port": 8080, "protocol": "http"}},
        "health": {"notify": True},
        "update": {"min_healthy": "200ms"},
        "leader": {"lock": "leader"},
        "restart": {"initial": "100ms"},
    }
    host.apply(TENANT, service)
    command(host, "service", "wait", "web")


def _access(host: Host) -> None:
    host.berth("tenant", "apply", "company", "--guarantee", "cpu=1", "--weight", "2")
    limits = ["--limit", "cpu=2", "--limit", "memory=2Gi", "--max-running", "20"]
    host.berth("tenant", "apply", TENANT, "--parent", "company", *limits)
    host.berth("tenant", "apply", "erased")
    host.berth("tenant", "erase", "erased", "--yes", "--wait")

    for name, role in (("viewer", "viewer"), ("submitter", "submitter"), ("revoked", "admin")):
        write(
            ROOT / f"etc/tokens/{name}",
            host.berth("token", "create", f"{TENANT}/{name}", "--role", role),
            0o600,
        )
    host.berth("token", "revoke", f"{TENANT}/revoked")

    # The secrets are under two keys.
    command(host, "secret", "set", "api-key", stdin=SECRET)
    host.berth("operator", "keys", "rotate-secrets-key")
    endpoint = ["--kind", "pg", "--endpoint", "crm.example.org:5432/crm", "--account", "etl"]
    command(host, "connection", "set", "crm", *endpoint, stdin=PASSWORD)
    command(host, "secret", "set", "k1-deleted", stdin="value-of-a-deleted-secret")

    command(host, "calendar", "set", "de", "--holidays", "2026-12-25,2027-01-01")
    command(host, "semaphore", "set", "database", "2", "--description", "connections to the CRM")
    host.berth("pool", "apply", "spare")

    host.berth("connection", "set", "crm", "--local", *endpoint, stdin=PASSWORD)
    write(ROOT / "etc/ca.pem", host.berth("ca"))
    viewer = (ROOT / "etc/tokens/viewer").read_text()
    host.berth("login", "--server", "127.0.0.1:7070", "--name", "viewer", stdin=viewer)
    host.berth(
        "context",
        "add",
        "ingress",
        "--server",
        "https://berth.example.org:443",
        "--ca-file",
        "/srv/etc/ca.pem",
    )
    host.berth("context", "use", "corpus")


def _jobs(host: Host) -> None:
    secret = f"""\
        echo "the key is $KEY"
        test "$(echo "$KEY" | rev)" = {SECRET[::-1]} && env | rev | grep -q {PASSWORD[::-1]}
    """
    outputs = """\
        seq 3 | sed s/^/n=/ >> "$BERTH_OUTPUT"
        seq -f %0500g 300 | sed s/^/many=/ >> "$BERTH_OUTPUT"
        cp "$UPLOAD/words.txt" report && echo "report<report" >> "$BERTH_OUTPUT"
    """
    retry = {"max_attempts": 2, "backoff": {"initial": "1s"}}
    volumes = ["data:/data"]
    close = {
        "cron": "0 6 * * *",
        "timezone": "Europe/Berlin",
        "business_days": {"calendar": "de", "of_month": [1]},
    }
    host.apply(
        TENANT,
        job("use-secret", shell(secret, env={"KEY": "${secrets.api-key}"}, connections=["crm"])),
        job("k1-deleted-secret", shell('echo "it is $KEY"', env={"KEY": "${secrets.k1-deleted}"})),
        job("write-volume", shell("echo kept > /data/word", volumes=volumes)),
        job("read-volume", shell("grep kept /data/word", volumes=volumes)),
        job("talk", shell(r"seq 3000; printf 'ERROR caf\303\251 \377\n' >&2; printf unfinished", count=2)),
        job("fail", shell('echo "attempt $BERTH_ATTEMPT" >&2; exit 3', retry=retry), notify="ops"),
        job(
            "progress",
            shell("/opt/berth/berth progress 3/4 copying --metric rows=7", semaphores=["database"]),
        ),
        job(
            "approval",
            shell('echo kept > "${run.dir}/word"', "first"),
            {**APPROVAL, "after": ["first"]},
            shell('grep kept "${run.dir}/word"', after=["approve"]),
        ),
        job("close", schedule=close, labels={"team": "finance"}, owner="ann"),
        job("last-unreported", shell(GATED, files={"large": "x" * 5000}, on_disconnect={"stop_after": "1h"})),
        job("last-unreported-large", shell(GATED + 'seq 500 | sed s/^/n=/ >> "$BERTH_OUTPUT"')),
        job("last-unseen", shell(GATED + "exit 4")),
        job("last-unseen-success", shell(GATED)),
        job("last-interrupted", shell(GATED, env={"KEY": "${secrets.api-key}"})),
        job("last-after-backup"),
    )
    for name in ("use-secret", "k1-deleted-secret", "write-volume", "talk", "progress"):
        command(host, "job", "run", name, "--wait")
    command(host, "job", "run", "fail", "--wait", code=20)
    command(host, "job", "run", "approval")
    command(host, "secret", "delete", "k1-deleted", "--force")

    write(ROOT / "upload/words.txt", "words from an upload\n")
    spec = job("blobs", shell(outputs, env={"UPLOAD": "${spec.dir}"}))
    write(ROOT / "upload/blobs.yaml", json.dumps({"apiVersion": "berth/v1", "kind": "Job", **spec}))
    command(host, "job", "apply", "upload/blobs.yaml", "--upload")
    command(host, "job", "run", "blobs", "--wait")


def _python(host: Host) -> None:
    project = ROOT / "project"
    project.mkdir()
    for name in ("flows.py", "samples.py"):
        shutil.copy(SOURCES / "project" / name, project)
    command(host, "job", "apply", "project/flows.py")
    command(host, "job", "run", "results", "--wait")


def start_last_attempts(host: Host) -> None:
    """Runs the jobs that neither the backup nor the views have seen run."""
    command(host, "job", "run", "last-after-backup", "--wait")

    # However slowly a later agent starts, its node is then not lost.
    host.berth("operator", "maintenance", "1h")
    for name in (
        "last-unreported",
        "last-unreported-large",
        "last-unseen",
        "last-unseen-success",
        "last-interrupted",
    ):
        command(host, "job", "run", name)
        wait_until(name, partial(_is_at_gate, host, name))


def _is_at_gate(host: Host, name: str) -> bool:
    return "before the gate" in host.run("logs", f"{TENANT}/{name}").stdout


def _keep_volatile_records() -> None:
    """Copies the records that are only in memory, and so do not outlive a reboot."""
    directory = ROOT / "volatile"
    directory.mkdir()
    places = {
        "contact": "dev/shm/berth-*",
        "fence": "run/berth-fences/*/fence.rec",
        "secrets": "srv/agent/secrets/*/values",
    }
    for name, pattern in places.items():
        shutil.copy(next(Path("/").glob(pattern)), directory / f"{name}.rec")


def crash(host: Host) -> None:
    """Kills the server, and then the agent. Some tasks end after each, and one does not end."""
    journal = ROOT / "agent/attempts.log"
    host.kill("server")
    ended = journal.read_text().count('{"Ended"')
    for name in ("last-unreported", "last-unreported-large"):
        write(DATA / f"gate-{name}", "")
    wait_until("the results in the journal", lambda: journal.read_text().count('{"Ended"') == ended + 2)

    host.kill("agent")
    for name in ("last-unseen", "last-unseen-success"):
        write(DATA / f"gate-{name}", "")
    time.sleep(3)
    _keep_volatile_records()
    host.power_off()

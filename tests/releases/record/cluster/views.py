"""Notes what the released CLI shows of the cluster."""

import json

from .host import Host, Json

CLUSTER = [
    "tenant list",
    "tenant erasures",
    "token list",
    "pool list",
    "context list",
    "connection list --local",
    "batch list",
    "whoami",
    "node list",
    "operator members",
    "operator keys status",
    "operator doctor",
    "audit --limit 1000",
    "tenant usage --from 2026-11-02 --to 2026-11-04",
    "job list",
    "run list --limit 1000",
    "notify deliveries --limit 1000",
]
SHOP = [
    "secret list",
    "connection list",
    "volume list",
    "calendar list",
    "calendar show de",
    "semaphore list",
    "service list",
    "run output blobs --task main --key n",
    "run output blobs --task main --key many",
    "run output results --task sample --key berth-result",
    "logs fail --attempt 1",
    "search ERROR --since 2026-11-05",
]
OTHERS = [
    "channel list --tenant values",
    "event list caveats/g3-accepted-event",
    "event list caveats/g4-seen-files",
    "event list caveats/g6-webhook-body",
    "lineage caveats/g5-lookback",
    "job versions dates/rollback-dropped",
    "job diff dates/rollback-dropped 1 2",
]


def view(host: Host, command: str) -> Json:
    """Returns a command's exit code and its JSON documents."""
    done = host.run(*command.split(), "-o", "json")
    documents = []
    text = done.stdout.strip()
    while text:
        document, end = json.JSONDecoder().raw_decode(text)
        documents.append(document)
        text = text[end:].lstrip()

    if not documents:
        print(f"{command} shows nothing: {done.stderr}")
    return {"command": command, "code": done.returncode, "documents": documents}


def record(host: Host) -> list[Json]:
    commands = [*CLUSTER, *(f"{command} --tenant shop" for command in SHOP), *OTHERS]
    with_runs = {
        f"{run['tenant']}/{run['job']}" for run in host.json("run", "list", "--limit", "1000")["runs"]
    }

    for job in host.json("job", "list")["jobs"]:
        name = f"{job['tenant']}/{job['name']}"
        commands += [f"job show {name}", f"job show {name} --spec"]
        if job["tenant"] in ("dates", "acme", "globex") or job["name"].startswith("f"):
            commands += [f"job history {name}", f"why {name}"]
        if job["tenant"] != "dates" and name in with_runs:
            commands += [f"run show {name} --tasks", f"logs {name}"]
    return [view(host, command) for command in commands]

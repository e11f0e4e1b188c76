"""Jobs whose documented behavior a later release changes. Each name starts with its case.

Those of the tenant `caveats` were documented limits, and those of `values` put a variable into a field that
kept it as text or did not escape it. A job that needs another server is stored, but has never run.
"""

import base64
import hashlib
import hmac
import shutil
import urllib.request

from .dates import APPROVAL, MONDAY, TUESDAY, WEDNESDAY
from .host import DATA, ROOT, SOURCES, Host, Json, write
from .specs import RESOURCES, after, daily, job, shell, work

HOOK_KEY = "the key of the webhook"


def transfer(source: str, to: str, **options: object) -> Json:
    return {"name": "main", "transfer": {"from": source, "to": to, **options}}


def out(name: str) -> str:
    return f"{DATA}/{name}/"


def monday_night(host: Host) -> None:
    write(DATA / "in/orders-2026-11-05.csv", "id,total\n1,10\n2,20\n")
    write(DATA / "in/keep-2026-11-05.log", "kept\n")

    host.berth("tenant", "apply", "caveats")
    backup = {"generations": 2}
    dump = transfer("pipe:echo dump of $DB", out("a2"), backup=backup)
    host.apply(
        "caveats",
        daily("a1-backup-series", 2, transfer(out("in"), out("a1"), backup=backup)),
        daily(
            "a2-backup-pipe", 2, {**dump, "env": {"DB": "${params.db}"}}, params={"db": {"default": "shop"}}
        ),
        daily("b1-backup-keep-daily", 2, transfer(out("in"), out("b1"), backup={**backup, "keep_daily": 7})),
        daily("f1-overlap-default", 2, {**APPROVAL, "if": "params.hold"}, work(), params=_flag("hold")),
        daily("f1-overlap-skipped", 2, APPROVAL, work(after=["approve"])),
        daily("f1-overlap-written", 2, concurrency={"limit": 1, "overlap": "skip"}),
        daily("f2-moved-later", 2),
        daily("f2-moved-earlier", 9),
        daily("f2-moved-later-ahead", 2),
    )


def _flag(name: str) -> Json:
    return {name: {"type": "bool", "default": False}}


def thursday_morning(host: Host) -> None:
    moved = [daily("f2-moved-later", 9), daily("f2-moved-earlier", 2), daily("f2-moved-later-ahead", 18)]
    host.apply("caveats", *moved)


def thursday_noon(host: Host) -> None:
    _transfers(host)
    _runs(host)
    _python(host)
    _tenants(host)
    _values(host)


def _run(host: Host, name: str, *arguments: str) -> None:
    host.berth("job", "run", name, *arguments, "--wait")


def _transfers(host: Host) -> None:
    write(DATA / "mixed/a.csv", "id,name\n1,Ann\n")
    write(DATA / "mixed/b.txt", "id,name\n2,Bob\n")
    write(DATA / "headless.csv", "north,10,20,30\nsouth,11,21,31\n")
    write(DATA / "phones.csv", "phone\n+4479296\n555123\n")
    for kind, port in (("pg", 5432), ("mysql", 3306)):
        endpoint = ["--endpoint", f"{kind}.example.org:{port}/shop", "--account", "etl"]
        host.berth(
            "connection", "set", kind, "--kind", kind, *endpoint, "--tenant", "caveats", stdin="pw-of-db-1"
        )

    script = f"/opt/berth/berth cp {out('in')} {out('a3')} --generations 1 --series orders"
    split = transfer("pg://pg/public.accounts", "mysql://mysql/accounts", rows={"splits": 4})
    host.apply(
        "caveats",
        job("a3-backup-in-script", shell(script)),
        job("b2-restore-by-time", transfer(out("b1"), out("b2"), backup={"restore": TUESDAY})),
        job("b3-restore-latest", transfer(out("b1"), out("b3"), backup={"restore": "latest"})),
        job("d1-replace-parent-table", transfer("pg://pg/public.customers", "mysql://mysql/customers")),
        job("d2-split-load", {**split, "count": 2}),
        job("d3-divided-mirror", {**transfer(out("in"), out("d3"), files={"mirror": 50}), "count": 2}),
        job("d5-mixed-directory", transfer(out("mixed"), "pg://pg/public.people")),
        job("d6-guessed-header", transfer(f"{DATA}/headless.csv", "pg://pg/public.regions")),
        job("d7-phone-numbers", transfer(f"{DATA}/phones.csv", "pg://pg/public.phones", exact=True)),
        job("d11-pipe-stops-early", transfer(f"{DATA}/phones.csv", "pipe:head -1")),
        job("e1-private-directory", transfer(out("private"), out("public"))),
        job("k4-password-in-url", transfer("https://ann:hunter22@files.example.org/a.csv", out("k4"))),
    )
    _run(host, "caveats/b1-backup-keep-daily", "--as-of", MONDAY)
    _run(host, "caveats/d3-divided-mirror")


def _runs(host: Host) -> None:
    events = shell('echo "$BERTH_PARAM_EVENTS"')
    waiting = {"names": ["order"], "quiet": "24h", "max_wait": "24h"}
    array = shell(
        'test "$BERTH_TASK_INDEX" != 1 && echo "n=$BERTH_TASK_INDEX" > "$BERTH_OUTPUT"', "each", count=3
    )
    reader = shell("cat n/values", after=["each"], files={"n": {"outputs": "tasks.each.outputs.n"}})
    day = "${window:%Y-%m-%d}"
    host.apply(
        "caveats",
        job("g1-marked-index", array, reader),
        job("g2-marked-up"),
        after("g2-marked-next", "g2-marked-up"),
        job("g3-accepted-event", events, events=waiting),
        job("g3-events-removed", events, events=waiting),
        job("g4-seen-files", events, events={"files": f"{DATA}/in/*.csv", "every": "1s"}),
        job("g5-lookback-up", shell("true"), outputs=f"{DATA}/raw/{day}"),
        job(
            "g5-lookback",
            shell("true"),
            inputs={"uri": f"{DATA}/raw/{day}", "lookback": 1},
            outputs=f"{DATA}/sum/{day}",
        ),
        job("g6-webhook-body", events, events={"names": ["upload"]}),
        job("i2-padded-integer", shell('echo "$BERTH_PARAM_MONTH"'), params={"month": {"type": "integer"}}),
    )

    host.berth("job", "run", "caveats/f1-overlap-default", "--as-of", MONDAY, "-p", "hold=true")
    host.berth("job", "run", "caveats/g1-marked-index", "--wait", code=20)
    host.berth("run", "mark", "caveats/g1-marked-index", "each[1]", "succeeded", "--note", "done by hand")
    _run(host, "caveats/g2-marked-up", "--as-of", WEDNESDAY)
    for date in (TUESDAY, WEDNESDAY):
        _run(host, "caveats/g5-lookback-up", "--as-of", date)
    _run(host, "caveats/i2-padded-integer", "-p", "month=07")

    host.berth("event", "emit", "order", "--id", "1042", "--data", "order 1042", "--tenant", "caveats")
    host.berth("secret", "set", "events/upload", "--tenant", "caveats", stdin=HOOK_KEY)
    _call_webhook(host, b"id,name\n1,Ann Lee")
    host.settle()

    host.apply("caveats", job("g3-events-removed", shell("true")))
    host.berth("run", "mark", "caveats/g2-marked-up", "main", "failed", "--note", "wrong data")


def _call_webhook(host: Host, body: bytes) -> None:
    now = str(int(host.now()))
    signature = hmac.digest(HOOK_KEY.encode(), f"7.{now}.".encode() + body, hashlib.sha256)
    headers = {
        "webhook-id": "7",
        "webhook-timestamp": now,
        "webhook-signature": f"v1,{base64.b64encode(signature).decode()}",
    }
    urllib.request.urlopen(
        urllib.request.Request("http://127.0.0.1:7080/v1/hooks/caveats/upload", body, headers)
    )


def _python(host: Host) -> None:
    project = ROOT / "frozen"
    project.mkdir()
    shutil.copy(SOURCES / "project/frozen.py", project)
    host.berth("job", "apply", "frozen/frozen.py", "--tenant", "caveats", API_KEY="key-from-the-environment")
    for name in ("h1-frozen-date", "h2-frozen-key", "h3-global-setting"):
        _run(host, f"caveats/{name}")


def _tenants(host: Host) -> None:
    for name in ("j1-neighbor", "j2-old-parent", "j2-new-parent"):
        host.berth("tenant", "apply", name)
    host.berth("tenant", "apply", "j2-moved", "--parent", "j2-old-parent")
    admin = host.berth("token", "create", "j2-old-parent/admin", "--role", "admin").strip()
    create = ["token", "create", "j2-moved/made-by-old-parent", "--role", "admin"]
    write(ROOT / "etc/tokens/j2-made-by-old-parent", host.berth(*create, BERTH_TOKEN=admin), 0o600)

    for tenant, name in (("j1-neighbor", "j1-shared-node"), ("j2-moved", "j3-usage-before-move")):
        host.apply(tenant, job(name, shell("sleep 1")))
        _run(host, f"{tenant}/{name}")
    host.berth("tenant", "apply", "j2-moved", "--parent", "j2-new-parent")


def _values(host: Host) -> None:
    def case(name: str, task: Json, default: str = "acme", **fields: object) -> Json:
        return job(name, {"name": "main", **task}, params={"v": {"default": default}}, **fields)

    def program(*command: str, **fields: object) -> Json:
        return {"exec": {"command": list(command)}, "resources": RESOURCES, **fields}

    def wait(**condition: str) -> Json:
        return {"wait": {"for": [condition], "timeout": "1m"}}

    host.berth("tenant", "apply", "values")
    endpoint = ["--endpoint", "pg.example.org:5432/shop", "--account", "etl"]
    host.berth("connection", "set", "pg", "--kind", "pg", *endpoint, "--tenant", "values", stdin="pw-of-db-2")

    dated = "-${run.date}"
    query = "select * from orders where customer = '${params.v}'"
    remote = {
        "kind": "livy",
        "url": "https://livy.example.org",
        "body": '{"file": "a.py", "args": ["${params.v}"]}',
    }
    container = {"image": "registry.example.org/tools:1"}
    runnable = [
        case(
            "a1-include",
            transfer(out("in"), out("values-a1"), include=[f"orders{dated}.csv"], allow_empty=True),
        ),
        case(
            "a2-exclude",
            transfer(out("in"), out("values-a2"), exclude=[f"keep{dated}.log"], files={"mirror": 50}),
        ),
        case("a-plain-text", program("sh", "-c", "echo $${HOME}"), description="Uses ${params.v}"),
        case("b1-shell-quoted", program("sh", "-c", 'echo "got ${params.v}"'), "two words"),
        case("b1-shell-unquoted", program("sh", "-c", "printf '[%s]' ${params.v}"), "-a -b"),
        case("b1-shell-whole-script", program("sh", "-c", "${params.v}"), "echo whole"),
        case("b1-pipe", transfer("pipe:echo ${params.v}", f"{DATA}/values-b1")),
        case("b1-wait-command", wait(command="test -n '${params.v}'")),
        case("b1-precondition", program("true", preconditions=[{"command": "test -n '${params.v}'"}])),
        case("b3-awk", program("awk", 'BEGIN { print "${params.v}" }')),
        case(
            "b3-json-file",
            program("cat", "c.json", files={"c.json": '{"dry_run": true, "name": "${params.v}"}'}),
        ),
        case("b4-location", transfer(out("in"), f"{DATA}/values-b4/${{params.v}}/")),
        job(
            "c1-colliding-params",
            shell('echo "$BERTH_PARAM_DRY_RUN"'),
            params={"dry-run": {"default": "a"}, "dry_run": {"default": "b"}},
        ),
    ]
    stored = [
        case("a3-entrypoint", {"container": {**container, "entrypoint": ["echo", "${params.v}"]}}),
        case("a3-tmpfs", {"container": {**container, "tmpfs": ["/t${params.v}"]}}),
        case("a4-constraint", program("true", constraints="name == ${params.v}"), "n1"),
        job("b1-shell-event", shell('echo "got ${params.events}"'), events={"names": ["order"]}),
        case("b2-query", transfer("pg://pg/", f"{DATA}/values-b2.csv", rows={"query": query})),
        case("b3-image-shell", {"container": {**container, "command": ["echo ${params.v}"]}}),
        case("b3-makefile", program("make", files={"Makefile": "all:\n\techo ${params.v}\n"})),
        case("b5-url", wait(http="http://api.example.org/ready?customer=${params.v}&day=1")),
        case("b6-remote-body", {"remote": remote}),
        job("b7-teams-title", shell("exit 1"), notify="teams"),
    ]
    channel = "https://teams.example.org/workflows/1"
    host.berth("channel", "set", "teams", "--kind", "teams", "--tenant", "values", stdin=channel)
    host.apply("values", *runnable, *stored)
    for spec in runnable:
        _run(host, f"values/{spec['name']}")
    host.berth("event", "emit", "order", "--id", "1", "--data", "order 1", "--tenant", "values")

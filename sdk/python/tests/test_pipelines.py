"""Variables, connections, channels, backfills, events and the jobs that use them, against a real cluster.

`operator` has all rights. `client` is a submitter of the tenant `acme`, whose parent is `company`.
"""

import json
import threading
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import incremental
import pytest
from cluster import Cluster, shell, wait_until

import berth


def test_run_uses_own_and_inherited_variables(client: berth.Client, operator: berth.Client) -> None:
    operator.set_variable("bucket", "lake", shared=True, tenant="company")
    operator.set_variable("schema", "hidden", tenant="company")
    for name, value in {"table": "orders", "stage-name": "prod"}.items():
        operator.set_variable(name, value, tenant="acme")

    assert client.variable("bucket").inherited_from == "company"
    with pytest.raises(berth.NotFound):
        client.variable("schema")
    with pytest.raises(berth.Error, match="schema"):
        client.run(incremental.configured)

    operator.set_variable("schema", "sales", tenant="acme")
    run = client.run(incremental.configured)
    assert client.result(run, "locate") == "s3://lake/sales/orders"
    assert client.result(run, "same") == "only in prod"
    assert client.get(run).variables == {it.name: it.value for it in client.variables()}

    operator.delete_variable("schema", tenant="acme", force=True)
    assert "schema" not in [it.name for it in client.variables()]


def test_run_continues_from_the_previous_success(client: berth.Client) -> None:
    runs = [client.wait(client.start(incremental.continued, as_of=f"2025-03-0{n}T12:00:00Z")) for n in (1, 2)]
    assert [client.result(run, "advance")["id"] for run in runs] == [10, 20]
    assert [line.text for run in runs for line in client.logs(run, "show")] == ["after 0", "after 10"]
    assert [client.result(run, "same") for run in runs] == [None, date(2025, 3, 1)]


def test_table_keeps_its_mark_when_the_list_changes(client: berth.Client) -> None:
    for tables in [("orders", "users"), ("accounts", "orders", "users")]:
        client.apply(incremental.sync(*tables))
        run = client.run("sync")
    assert [client.result(run, f"load-{table}") for table in tables] == [8, 12, 10]


@pytest.fixture
def webhook() -> Iterator[tuple[str, list[str]]]:
    """Yields the URL of a receiver, and the bodies that it has received."""
    bodies: list[str] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/", bodies
        server.shutdown()


def test_message_goes_through_a_shared_channel(
    client: berth.Client, operator: berth.Client, webhook: tuple[str, list[str]]
) -> None:
    url, bodies = webhook
    operator.set_channel("hook", "webhook", {"url": url, "private": True}, shared=True, tenant="company")
    assert operator.test_channel("hook", tenant="company").state == "delivered"
    (channel,) = (it for it in operator.channels("acme") if it.name == "hook")
    assert (channel.kind, channel.inherited_from) == ("webhook", "company")

    operator.set_channel("hook", "webhook", {"url": f"{url}new", "private": True}, tenant="company")
    with pytest.raises(berth.RunFailed):
        client.run(incremental.alarmed)
    assert json.dumps("failed after 12\nrows") in bodies[-1] and "Only 12 rows" in bodies[-1]

    client.run(incremental.announced)
    assert json.dumps('1,200 rows:\nde  "1"\n\nfr  2.') in bodies[-1]

    operator.delete_channel("hook", tenant="company", force=True)
    assert "hook" not in [it.name for it in operator.channels("company")]


def test_connections_and_references(operator: berth.Client) -> None:
    operator.apply_tenant("group")
    operator.apply_tenant("member", parent="group")
    settings = {"endpoint": "db.example:5432/crm", "account": "etl"}
    operator.set_connection("crm", "pg", settings, secret="hunter2hunter2", shared=True, tenant="group")

    operator.set_connection("crm", "pg", settings, secret="rotated-password", tenant="group")

    (own,), (inherited,) = operator.connections("group"), operator.connections("member")
    assert own.shared and settings.items() <= own.settings.items()
    assert (inherited.name, inherited.settings, inherited.inherited_from) == ("crm", {"kind": "pg"}, "group")

    vault = {"endpoint": "https://vault.example"}
    operator.set_connection("store", "vault", vault, secret="hunter2hunter2", tenant="member")
    operator.set_secret("key", source="vault://store/secret/app#key", tenant="member")
    assert {it.name: it.source for it in operator.secrets("member")}["key"] == "vault://store/secret/app#key"

    operator.set_connection("crm", "pg", settings, secret="rotated-password", shared=False, tenant="group")
    assert [it.name for it in operator.connections("member")] == ["store"]
    operator.delete_connection("crm", tenant="group")
    assert list(operator.connections("group")) == []


def test_function_runs_on_every_node(client: berth.Client) -> None:
    run = client.run(incremental.everywhere)
    (step,) = (step for step in client.get(run).view.steps if step.name == "same")
    assert "node" in step.nodes
    assert client.result(run, "same-2") == list(step.nodes)


def test_task_calls_the_api_without_setup(client: berth.Client) -> None:
    """The node installs the client's dependencies from the package index."""
    assert client.result(client.run(incremental.introspective), "own_tenant") == "acme"


def test_backfill_passes_parameters(client: berth.Client) -> None:
    job = berth.Job("refill", schedule="0 0 * * *", params={"region": {"default": "all"}})
    job.add("work", exec={"command": ["echo", "${params.region}"]})
    client.apply(job)
    end = datetime.now(UTC).date() - timedelta(days=2)
    start = end - timedelta(days=1)

    preview = client.preview_backfill("refill", start, end, {"region": "eu"})
    assert (preview.id, [day.date() for day in preview.dates]) == (None, [start, end])

    done = client.wait_for_batch(client.backfill("refill", start, end, {"region": "eu"}), timeout=60)
    assert (done.succeeded, done.params) == (2, {"region": "eu"})
    assert [line.text for run in client.runs("refill") for line in client.logs(run)] == ["eu", "eu"]
    assert [batch.id for batch in client.batches("refill", kind="backfill")] == [done.id]
    client.stop_job("refill")


def test_backfill_is_paused_resumed_and_cancelled(client: berth.Client) -> None:
    job = berth.Job("slow-refill", schedule="0 0 * * *")
    job.add("work", delay="1h")
    client.apply(job)

    batch = client.backfill("slow-refill", "3d", "2d")
    assert client.pause_batch(batch).status == "paused"
    assert client.resume_batch(batch).status in ("running", "waiting")
    client.cancel_batch(batch)
    with pytest.raises(berth.BatchFailed, match="cancelled"):
        client.wait_for_batch(batch, timeout=60)
    client.stop_job("slow-refill")


def test_table_has_lineage_and_is_repaired(client: berth.Client) -> None:
    job = berth.Job("dimension", outputs="/lake/customers")
    job.add("work", exec={"command": ["true"]})
    client.apply(job)
    client.run("dimension")

    assert {it.job: it.size for it in client.datasets()}["dimension"] == "none"
    assert [window.job for window in client.lineage("dimension").windows] == ["dimension"]
    assert client.preview_repair("dimension").total == 1
    assert client.wait_for_batch(client.repair("dimension"), timeout=60).succeeded == 1


def test_functions_write_the_outputs_of_their_job(client: berth.Client, operator: berth.Client) -> None:
    operator.set_variable("area", "staging", tenant="acme")
    operator.set_connection("lake", "s3", secret="hunter2hunter2", settings={"account": "a"}, tenant="acme")
    client.apply(incremental.exported)
    client.run("exported")
    assert [window.job for window in client.lineage("exported").windows] == ["exported"]


def test_event_is_delivered_once(client: berth.Client) -> None:
    job = berth.Job("on-order", events={"names": ["order"]})
    job.add("work", exec={"command": ["true"]})
    client.apply(job)

    first, second = (client.emit("order", "42", id="a") for _ in range(2))
    assert (first.jobs, second.jobs, second.duplicates) == (["on-order"], [], ["on-order"])
    wait_until("the event's run", lambda: all(event.run for event in client.events("on-order")))
    assert [(event.name, event.id) for event in client.events("on-order")] == [("order", "a")]


def test_why_names_the_waiting_task(client: berth.Client) -> None:
    job = shell("asks-why", "true", after=["confirm"])
    job.add("confirm", approval={})
    run = client.start(job)
    wait_until(
        "the approval",
        lambda: ("confirm", "approval") in [(it.task, it.kind) for it in client.why(run).steps],
    )
    client.cancel(run)


def test_why_names_a_store_that_is_down(
    cluster: Cluster, client: berth.Client, operator: berth.Client
) -> None:
    class Sealed(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_error(503)

    with ThreadingHTTPServer(("127.0.0.1", 0), Sealed) as store:
        threading.Thread(target=store.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{store.server_port}"
        (cluster.dir / "vault.toml").write_text(f"[policy]\nsecret_stores = ['{address}']\n")
        cluster.start_agent("vault", f"--config={cluster.dir}/vault.toml")
        wait_until("the node", lambda: "vault" in [node.name for node in operator.nodes()])
        try:
            vault = {"endpoint": f"http://{address}"}
            operator.set_connection("sealed", "vault", vault, secret="hunter2hunter2", tenant="acme")
            operator.set_secret("late", source="vault://sealed/secret/app#key", tenant="acme")

            job = shell("needs-vault", "true", env={"KEY": "${secrets.late}"}, constraints="name == vault")
            run = client.start(job)
            wait_until("the outage", lambda: "503" in client.why(run).starting.get("work", ""))
            client.cancel(run)
            client.wait(run, check=False)
            assert client.why(run).starting == {}
        finally:
            cluster.berth("node cordon vault")
            store.shutdown()

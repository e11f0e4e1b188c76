"""The client's methods for tenants, tokens, secrets, jobs and nodes, against a real cluster.

`operator` has all rights, through a server's Unix socket. `client` is a submitter of the tenant `acme`.
"""

import warnings
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest
from cluster import Cluster, fake, shell, wait_until

import berth
from berth.v1 import jobs_pb2, runs_pb2, stubs, tenants_pb2


def test_tenant_update_keeps_what_it_does_not_mention(operator: berth.Client) -> None:
    def settings() -> tuple[float, dict[str, float]]:
        tenant = operator.tenant("lab")
        return tenant.weight, tenant.limit

    operator.apply_tenant("lab", weight=0.5, limit={"memory": "1Gi"})
    operator.apply_tenant("lab", limit={"cpu": 2})
    assert settings() == (0.5, {"cpu": 2, "memory": 1 << 30})

    # A cleared weight returns to its default of 1.
    operator.apply_tenant("lab", limit={"cpu": 3}, clear=["weight"])
    assert settings() == (1, {"cpu": 3, "memory": 1 << 30})

    operator.apply_tenant("lab", clear="limit.memory")
    assert settings() == (1, {"cpu": 3})

    operator.apply_tenant("lab", weight=2, replace=True)
    assert settings() == (2, {})
    assert list(operator.usage("lab")) == []
    with pytest.raises(berth.Invalid, match="100 days"):
        list(operator.usage("lab", first_day=date(2020, 1, 1)))

    operator.delete_tenant("lab")
    assert {tenant.name for tenant in operator.tenants()} & {"acme", "lab"} == {"acme"}


def test_erases_a_subtree_and_releases_a_name(operator: berth.Client) -> None:
    operator.apply_tenant("firm")
    operator.apply_tenant("branch", parent="firm")
    operator.set_secret("key", "hunter2hunter2", tenant="branch")
    with pytest.raises(berth.Conflict):
        operator.erase_tenant("firm")

    preview = operator.preview_erasure("firm", subtree=True)
    assert (preview.tenants, preview.contents.secrets) == (["firm", "branch"], 1)
    assert operator.tenant("firm").id == preview.id

    # The names of erased tenants stay reserved until an operator releases them.
    operator.erase_tenant("firm", subtree=True, id=preview.id)
    assert {"firm", "branch"} <= {erasure.name for erasure in operator.erasures() if erasure.name_reserved}
    with pytest.raises(berth.Conflict):
        operator.apply_tenant("firm")

    deleting_records = tenants_pb2.ERASURE_STATE_DELETING_RECORDS
    wait_until("the records to go", lambda: operator.erasure("firm").view.state != deleting_records)
    with pytest.warns(UserWarning, match="host paths"):
        operator.release_tenant_name("firm")

    operator.apply_tenant("firm")
    with pytest.raises(berth.Error):
        operator.erase_tenant("firm", id=preview.id)

    # The new tenant has its own ID, so the old preview could not erase it.
    assert operator.tenant("firm").id != preview.id


def test_preview_names_the_template_that_keeps_parameters(operator: berth.Client) -> None:
    operator.apply_tenant("mall")
    for child in ["kiosk", "stall"]:
        operator.apply_tenant(child, parent="mall")

    # The second version drops the values, but the first is retained.
    versions: list[Any] = [{"params": {"kiosk": {"email": "a@example.com"}}}, True]
    params: Any = {"email": {"default": "none"}}
    for children in versions:
        job = berth.Job("report", tenant="mall", for_each_tenant=children, params=params)
        job.add("gate", approval={"message": "Go?"})
        operator.apply(job)
        with pytest.warns(UserWarning, match="mall/report"):
            operator.preview_erasure("kiosk")

    # No warning is due if the tenant has no parameters, or if the template is erased too or already deleted.
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        operator.preview_erasure("stall")
        operator.preview_erasure("mall", subtree=True)
        operator.delete_job("mall/report")
        operator.preview_erasure("kiosk")
    operator.erase_tenant("mall", subtree=True)


def test_lists_and_watches_the_runs_of_a_subtree(operator: berth.Client, cluster: Cluster) -> None:
    operator.apply_tenant("host")
    operator.apply_tenant("guest", parent="host")
    job = berth.Job("gated", tenant="guest")
    job.add("gate", approval={"message": "Go?"})
    run = operator.start(job)

    with berth.Client(cluster.leader_first(), token=operator.create_token("host/app", "admin")) as admin:
        assert list(admin.runs()) == []
        assert [listed.id for listed in admin.runs(all_tenants=True)] == [run]
        assert next(admin.watch_runs(all_tenants=True)).id == run
        with pytest.raises(berth.Invalid, match="either"):
            list(admin.runs("gated", all_tenants=True))
    operator.erase_tenant("host", subtree=True)


def test_created_token_manages_secrets_until_revoked(operator: berth.Client, cluster: Cluster) -> None:
    operator.apply_tenant("vault")
    token = operator.create_token("vault/bo", "admin", lifetime=timedelta(hours=1))
    [listed] = operator.tokens("vault")
    assert (listed.role, listed.expires) == ("admin", listed.created + timedelta(hours=1))

    with berth.Client(cluster.leader_first(), token=token) as admin:
        admin.set_secret("db/password", "hunter2hunter2")
        assert [(secret.tenant, secret.name) for secret in admin.secrets()] == [("vault", "db/password")]
        admin.delete_secret("db/password")
        assert list(admin.secrets()) == []

        assert operator.revoke_token("vault/bo") == []
        with pytest.raises(berth.Denied):
            admin.tenant()


def test_token_belongs_to_the_clients_tenant(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BERTH_TENANT", "acme")
    with berth.Client(cluster.socket, timeout=60) as client:
        for name, tenant in [("scoped", "acme"), ("/scoped", "default")]:
            token = client.create_token(name, "viewer", cluster_wide=name.startswith("/"))
            with berth.Client(cluster.leader_first(), token=token) as viewer:
                assert viewer.call(stubs.Tenants.Get, tenants_pb2.GetTenantRequest()).tenant.name == tenant
            client.revoke_token(name)


@pytest.mark.parametrize("value", [b"\xff", "\udcff", 1])
def test_argument_of_the_wrong_type_is_invalid(operator: berth.Client, value: Any) -> None:
    with pytest.raises(berth.Invalid, match="UTF-8"):
        operator.set_secret("k", value)
    with pytest.raises(berth.Invalid, match="timedelta"):
        operator.create_token("t", "viewer", lifetime=value)
    with pytest.raises(berth.Invalid, match="timedelta"):
        operator.drain_node("n", stop_after=value)


def test_manages_a_job(client: berth.Client) -> None:
    for priority in [1, 2]:
        job = berth.Job("managed", priority=priority, schedule={"cron": "0 0 29 2 *"})
        job.add("work", **fake())
        client.apply(job)

    # A rollback registers the spec of version 1 as a new version, 3.
    assert client.rollback_job("managed", 1) == berth.Applied("acme/managed", 3, True)

    until = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    client.pause_job("managed", until=until)
    assert client.job("managed").view.pause.until.ToDatetime(UTC) == until
    client.resume_job("managed")
    assert not client.job("managed").paused

    with pytest.raises(berth.Invalid, match="none of them is stalled"):
        client.dismiss_dates("managed", start="2027-03-10")

    client.stop_job("managed")
    assert [listed.enabled for listed in client.jobs() if listed.name == "managed"] == [False]
    client.delete_job("managed")
    with pytest.raises(berth.NotFound):
        client.job("managed")


def test_dismisses_a_stalled_date(client: berth.Client) -> None:
    load = berth.Job("nightly-load", schedule={"cron": "0 2 * * *"})
    load.add("work", **fake())
    client.apply(load)
    report = berth.Job("stranded")
    report.add("wait", wait_for_run={"job": "nightly-load", "date": "2026-03-10"})
    client.apply(report)
    client.start("stranded")

    def health() -> str:
        return client.job("stranded").view.health.text

    wait_until("the stall", lambda: "needs job nightly-load for 2026-03-10" in health())
    assert client.dismiss_dates("stranded") == 1
    wait_until("the end of the stall", lambda: not health())
    client.stop_job("nightly-load")


def test_drains_a_node(operator: berth.Client) -> None:
    operator.drain_node("node", stop_after=timedelta(hours=1))
    try:
        assert operator.node("node").view.drain.HasField("deadline")
    finally:
        operator.undrain_node("node")
    [node] = (node for node in operator.nodes() if node.name == "node")

    # The test cluster configures its agent with 16 cores.
    assert (node.state, node.draining, node.capacity["cpu"]) == ("ready", False, 16)


def test_watches_yield_each_status_once(client: berth.Client, cluster: Cluster) -> None:
    job = berth.Job("watched", concurrency=1)
    job.add("gate", approval={"message": "Go?"})

    # The first run waits for an approval, and `concurrency=1` keeps the second waiting behind it.
    first, second = client.start(job), client.start(job)

    with berth.Client(cluster.leader_first(), token=cluster.token) as watcher:
        watches = [watcher.watch(second), (run for run in watcher.watch_runs("watched") if run.id == second)]
        assert [next(watch).status for watch in watches] == ["waiting"] * 2
        client.cancel(first)
        assert [next(watch).status for watch in watches] == ["running"] * 2
        client.cancel(second)
        assert [next(watch).status for watch in watches] == ["cancelled"] * 2
        assert list(watches[0]) == []


def test_stubs_send_keys_and_read_streams(client: berth.Client) -> None:
    client.apply(shell("stubbed", "true"))
    request = jobs_pb2.SubmitRequest(job="stubbed", start=True)
    runs = [client.call(stubs.Jobs.Submit, request, idempotency_key=key).run for key in ["a", "a", None]]
    assert runs[0] == runs[1] != runs[2]

    client.wait(runs[0])
    replies = list(client.stream(stubs.Runs.Watch, runs_pb2.WatchRunsRequest(run=runs[0], until_ended=True)))
    assert replies[0].snapshot.run.id == runs[0]

"""The client's methods for jobs, runs and logs, against a real cluster.

`client` is a submitter of the tenant `acme`. `shell(name, script)` is a job with one task, `work`. `fake()`
makes a task simulated, without a process. `cluster.gate(name)` is a shell command that blocks until
`cluster.open(name)` is called.
"""

import asyncio
import pickle
import time
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

import pytest
from cluster import Cluster, fake, shell, write

import berth
from berth._logs import LineSplitter


def test_runs_file_with_parameters_in_token_tenant(client: berth.Client, tmp_path: Path) -> None:
    job = berth.Job("file", params={"day": {"type": "date"}, "dry": {"type": "bool"}})
    words = ["${params.day}", "${params.dry}", "${run.date}", "${spec.dir}", "$${spec.dir}"]
    job.add("work", exec={"command": ["echo", *words]}, timeout=timedelta(minutes=5))
    home = write(tmp_path / "Ann O'Neil", {"job.json": job.text})
    spec = berth.Spec.read(home / "job.json")

    # Both calls return version 1, and only the first reports a change.
    assert [client.apply(spec), client.apply(spec)] == [
        berth.Applied("acme/file", 1, new) for new in (True, False)
    ]
    run = client.start(
        "file", {"day": date(2026, 1, 31), "dry": True}, as_of=datetime(2025, 3, 1, tzinfo=UTC)
    )

    # A prefix of the ID is enough to name a run.
    assert client.wait(run[:12]).status == "succeeded"
    assert list(map(str, client.logs(run))) == [f"work | 2026-01-31 true 2025-03-01 {home} ${{spec.dir}}"]


def test_invalid_spec_lists_all_errors_with_lines(client: berth.Client) -> None:
    text = "apiVersion: berth/v1\nkind: Job\nname: a\npriorty: 1\ntasks: [{name: a, fake: {}, after: [b]}]"
    with pytest.raises(berth.Invalid, match=r"wrong\.yaml:4:1") as raised:
        client.apply(berth.Spec(text, "wrong.yaml"))

    # E701 is the unknown field `priorty`, and E724 the unknown task `b`.
    assert [violation.code for violation in raised.value.violations] == ["E701", "E724"]


def test_server_side_validation(client: berth.Client) -> None:
    job = berth.Job("downstream", after=["absent"])
    job.add("work", **fake())
    with pytest.raises(berth.Invalid, match=r"test_client\.py:\d+: .*after\.jobs.*absent"):
        client.validate(job)
    with pytest.warns(berth.SpecWarning, match="E727"):
        client.validate(shell("literal-secret", "true", env={"DB_PASSWORD": "hunter2hunter2"}))


def test_approval_and_semaphores(client: berth.Client) -> None:
    client.set_semaphore("lock", 1)
    job = berth.Job("gated", semaphores=["lock"])
    job.add("gate", approval={"message": "Go?"})
    run = client.start(job)
    while not client.get(run).view.approvals:
        time.sleep(0.05)
    assert [holder.run for view in client.semaphores() for holder in view.holders] == [run]
    with pytest.raises(berth.Conflict, match="gated"):
        client.delete_semaphore("lock")
    client.approve(run, "gate", comment="fine")
    assert client.outputs(client.wait(run), "gate")["comment"] == ["fine"]
    with pytest.raises(berth.Invalid, match="already approved"):
        client.reject(run, "gate")


def test_failed_run_reports_reason_and_can_be_retried(client: berth.Client, cluster: Cluster) -> None:
    with pytest.raises(berth.RunFailed, match=r"work: failed\(exit code 3\)") as raised:
        client.run(shell("fixed", f"echo try >&2; [ -e {cluster.dir}/fixed ] || exit 3"))

    # The exception must keep its run when it is pickled.
    run = pickle.loads(pickle.dumps(raised.value)).run
    cluster.open("fixed")
    client.retry(run)
    client.wait(run)
    assert list(client.logs(run)) == [
        berth.LogLine("work", None, attempt, "stderr", "try") for attempt in (1, 2)
    ]
    with pytest.raises(berth.Conflict):
        client.retry(run)

    # The run has succeeded, so a further retry must name the task to repeat.
    client.retry(run, "work")
    assert client.wait(run).view.retries.count == 2


def test_run_continues_until_cancelled(client: berth.Client, cluster: Cluster) -> None:
    run = client.start(shell("endless", f"echo up; {cluster.gate('never')}"))
    assert next(client.logs(run, follow=True)).text == "up"
    with pytest.raises(TimeoutError):
        client.wait(run, timeout=0.1)
    assert [(r.id, r.status) for r in client.runs("endless", active=True)] == [(run, "running")]
    client.cancel(run)
    assert client.wait(run, check=False).status == "cancelled"


def test_idempotency_key_starts_one_run(client: berth.Client) -> None:
    assert client.start(shell("once", "true"), idempotency_key="k") == client.start(
        shell("once", "true"), idempotency_key="k"
    )
    with pytest.raises(berth.Conflict):
        client.start(shell("once", "false"), idempotency_key="k")


def test_rejections_raise_specific_errors(client: berth.Client) -> None:
    with pytest.raises(berth.NotFound):
        client.start("absent")
    with pytest.raises(berth.NotFound):
        list(client.logs("0" * 26))
    with pytest.raises(berth.Denied):
        client.start("default/absent")
    with pytest.raises(berth.Invalid, match=r"Spec\.read"):
        client.start("jobs/a.yaml")
    client.close()
    with pytest.raises(berth.Error, match="closed"):
        client.get("0")


def test_outputs_span_all_pages(client: berth.Client) -> None:
    # A page holds 1,000 tasks, so the last one is on a second page.
    job = berth.Job("wide")
    job.add("work", count=1001, resources={"cpu": "10m", "memory": "16Mi"}, **fake(output="a=1"))
    assert client.outputs(client.run(job), "work") == {"a": ["1"] * 1001}


def test_logs_above_concurrency_limit_are_complete_and_ordered(client: berth.Client) -> None:
    # The client reads the logs of at most 32 attempts at once.
    lines = list(client.logs(client.start(shell("loud", "seq 500", count=34)), follow=True))
    for index in range(34):
        assert [int(line.text) for line in lines if line.index == index] == list(range(1, 501))


def test_splits_chunks_at_any_byte() -> None:
    splitter, data = LineSplitter(), "grün\n\nend".encode()
    assert [line for byte in data for line in splitter.add(bytes([byte]), is_last=False)] == ["grün", ""]

    # The log ends in the middle of a two-byte character.
    assert splitter.add(b"\xc3", is_last=True) == ["end\ufffd"]

    # A line beyond 64 KiB is returned without waiting for its end.
    assert splitter.add(b"x" * 100_000, is_last=False) == ["x" * 100_000]


def test_sync_client_has_all_methods_and_works_in_event_loop(client: berth.Client) -> None:
    async def notebook() -> berth.Run:
        return client.run(shell("notebook", "true"))

    assert asyncio.run(notebook()).status == "succeeded"
    assert {name for name in vars(berth.AsyncClient) if name[0] != "_"} <= set(vars(berth.Client))


def test_calendars(client: berth.Client) -> None:
    client.set_calendar("de", ["2027-01-01"], weekdays=["sun"])
    [calendar] = client.calendars()
    assert (calendar.name, calendar.weekdays, calendar.holidays[0].year) == ("de", ["sun"], 2027)
    client.set_calendar("de", [])
    assert list(client.calendars()) == [berth.Calendar("acme", "de", ["sun"], [])]
    client.delete_calendar("de")
    with pytest.raises(berth.NotFound):
        client.delete_calendar("de")


def test_none_parameter_is_omitted(client: berth.Client) -> None:
    job = berth.Job("none", params={"who": {"default": "ann"}})
    job.add("work", **fake())
    assert client.run(job, {"who": None}).params == {}
    with pytest.raises(berth.Invalid, match="cannot be set"):
        client.start(job, {"who": {"bo"}})


def test_idempotency_keys_are_scoped_per_run(client: berth.Client, cluster: Cluster) -> None:
    for _ in range(2):
        run = client.start(shell("keyed", cluster.gate("never")))
        client.cancel(run, idempotency_key="nightly")
        assert client.wait(run, check=False).status == "cancelled"


def test_paused_reader_does_not_block_other_calls(client: berth.Client, cluster: Cluster) -> None:
    run = client.run(shell("flood", "yes $(printf %0200d 0) | head -c 6000000", count=3))
    # This timeout allows only one attempt.
    with berth.Client(cluster.leader_first()[0], token=cluster.token, timeout=5) as reader:
        lines = reader.logs(run, follow=True)
        next(lines)
        # The paused streams fill their buffers while another client reads the same logs.
        count = sum(1 for _ in client.logs(run))
        assert reader.get(run) == run
        assert 1 + sum(1 for _ in lines) == count

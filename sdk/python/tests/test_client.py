import asyncio
import pickle
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

import pytest
from cluster import Cluster, shell

import berth
from berth._logs import Splitter
from berth._spec import JobFields, TaskFields


def test_a_file_runs_with_parameters_in_the_tenant_of_the_token(client: berth.Client, tmp_path: Path) -> None:
    job = berth.Job("file", params={"day": {"type": "date"}, "dry": {"type": "bool"}})
    words = ["${params.day}", "${params.dry}", "${run.date}", "${spec.dir}", "$${spec.dir}"]
    job.add("work", exec={"command": ["echo", *words]}, timeout=timedelta(minutes=5))
    (tmp_path / "job.json").write_text(job.text)
    spec = berth.Spec.read(tmp_path / "job.json")
    assert [client.apply(spec), client.apply(spec)] == [
        berth.Applied("acme/file", 1, new) for new in (True, False)
    ]
    run = client.start(
        "file", {"day": date(2026, 1, 31), "dry": True}, as_of=datetime(2025, 3, 1, tzinfo=UTC)
    )
    assert client.wait(run[:12]).status == "succeeded"
    assert list(map(str, client.logs(run))) == [f"work | 2026-01-31 true 2025-03-01 {tmp_path} ${{spec.dir}}"]


def test_a_wrong_spec_lists_all_mistakes_with_their_lines(client: berth.Client) -> None:
    text = "apiVersion: berth/v1\nkind: Job\nname: a\npriorty: 1\ntasks: [{name: a, fake: {}, after: [b]}]"
    with pytest.raises(berth.Invalid, match=r"wrong\.yaml:4:1") as raised:
        client.apply(berth.Spec(text, "wrong.yaml"))
    assert [found.code for found in raised.value.violations] == ["E101", "E204"]


def test_the_cluster_adds_what_only_it_knows(client: berth.Client) -> None:
    job = berth.Job("follower", after=["absent"])
    job.add("work", fake={})
    with pytest.raises(berth.Invalid, match=r"after\.jobs.*absent"):
        client.validate(job)
    with pytest.warns(berth.SpecWarning, match="E207"):
        client.validate(shell("careless", "true", env={"DB_PASSWORD": "hunter2hunter2"}))


def test_a_failed_run_says_why_and_can_be_repeated(client: berth.Client, cluster: Cluster) -> None:
    with pytest.raises(berth.RunFailed, match=r"work: failed\(exit code 3\)") as raised:
        client.run(shell("mended", f"echo try >&2; [ -e {cluster.dir}/mended ] || exit 3"))
    run = pickle.loads(pickle.dumps(raised.value)).run
    cluster.open("mended")
    client.retry(run)
    client.wait(run)
    assert list(client.logs(run)) == [
        berth.Line("work", None, attempt, "stderr", "try") for attempt in (1, 2)
    ]
    with pytest.raises(berth.Conflict):
        client.retry(run)
    client.retry(run, "work")
    assert client.wait(run).view.retries.count == 2


def test_a_run_outlives_its_watchers_until_it_is_cancelled(client: berth.Client, cluster: Cluster) -> None:
    run = client.start(shell("endless", f"echo up; {cluster.gate('never')}"))
    assert next(client.logs(run, follow=True)).text == "up"
    with pytest.raises(TimeoutError):
        client.wait(run, timeout=0.1)
    assert [(one.id, one.status) for one in client.runs("endless", active=True)] == [(run, "running")]
    client.cancel(run)
    assert client.wait(run, check=False).status == "cancelled"


def test_a_key_starts_one_run(client: berth.Client) -> None:
    assert client.start(shell("once", "true"), key="k") == client.start(shell("once", "true"), key="k")
    with pytest.raises(berth.Conflict):
        client.start(shell("once", "false"), key="k")


def test_refusals_have_types(client: berth.Client) -> None:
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


def test_outputs_come_from_all_pages(client: berth.Client) -> None:
    job = berth.Job("wide")
    job.add("work", fake={"output": "a=1"}, count=1001, resources={"cpu": "10m", "memory": "16Mi"})
    assert client.outputs(client.run(job), "work") == {"a": ["1"] * 1001}


def test_more_logs_than_are_read_at_once_come_whole_and_in_order(client: berth.Client) -> None:
    lines = list(client.logs(client.start(shell("loud", "seq 500", count=34)), follow=True))
    for index in range(34):
        assert [int(line.text) for line in lines if line.index == index] == list(range(1, 501))


def test_chunks_can_end_anywhere() -> None:
    splitter, data = Splitter(), "grün\n\nend".encode()
    assert [line for byte in data for line in splitter.add(bytes([byte]), is_last=False)] == ["grün", ""]
    assert splitter.add(b"\xc3", is_last=True) == ["end\ufffd"]
    assert splitter.add(b"x" * 100_000, is_last=False) == ["x" * 100_000]


def test_the_plain_client_has_all_methods_and_works_within_a_loop(client: berth.Client) -> None:
    async def notebook() -> berth.Run:
        return client.run(shell("notebook", "true"))

    assert asyncio.run(notebook()).status == "succeeded"
    assert {name for name in vars(berth.AsyncClient) if name[0] != "_"} <= set(vars(berth.Client))


def test_the_typed_fields_are_those_of_specs(cluster: Cluster) -> None:
    job = cluster.berth("schema")["properties"]
    assert job.keys() ^ JobFields.__optional_keys__ == {
        "apiVersion",
        "kind",
        "name",
        "tasks",
        "finally",
        "on_failure",
    }
    assert job["tasks"]["items"]["properties"].keys() ^ TaskFields.__optional_keys__ == {"name"}


def test_none_is_no_value_of_a_parameter(client: berth.Client) -> None:
    job = berth.Job("none", params={"who": {"default": "ann"}})
    job.add("work", fake={})
    assert client.run(job, {"who": None}).params == {}
    with pytest.raises(berth.Invalid, match="cannot be list"):
        client.start(job, {"who": ["bo"]})


def test_the_keys_of_two_runs_do_not_meet(client: berth.Client, cluster: Cluster) -> None:
    for _ in range(2):
        run = client.start(shell("keyed", cluster.gate("never")))
        client.cancel(run, key="nightly")
        assert client.wait(run, check=False).status == "cancelled"


def test_a_reader_that_pauses_holds_up_no_other_call(client: berth.Client, cluster: Cluster) -> None:
    run = client.run(shell("flood", "yes $(printf %0200d 0) | head -c 6000000", count=3))
    # This client has time for only one try.
    with berth.Client(cluster.leader_first()[0], token=cluster.token, timeout=5) as reader:
        lines = reader.logs(run, follow=True)
        next(lines)
        # The paused streams fill up while another client reads as much.
        count = sum(1 for _ in client.logs(run))
        assert reader.get(run) == run
        assert 1 + sum(1 for _ in lines) == count

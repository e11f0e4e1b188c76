"""Runs the jobs of `project/flows.py`.

`berth_run(job, **params)` runs a job and returns its results by task name. In those jobs, `same` and
`collect` return their argument, `times` multiplies it (by 2 unless told otherwise), and `invert` returns 1 /
n. Repeated calls are named `times`, `times-2` and so on.
"""

import json
import re
from collections.abc import Callable
from datetime import UTC, date, datetime

import flows
import pytest
import shop
from cluster import Cluster

import berth
from berth.testing import Results

HOSTILE = "a b\n'\"\\ ü 🙂 ${run.id}"
RunJob = Callable[..., Results]


@pytest.fixture
def berth_client(client: berth.Client) -> berth.Client:
    return client


def test_arguments_keep_their_types(client: berth.Client) -> None:
    since = datetime(2025, 3, 1, 7, tzinfo=UTC)
    run = client.wait(
        client.start(flows.arguments, {"text": HOSTILE, "sizes": [1, 3], "since": since}, as_of=since)
    )
    order = shop.Order(date(2025, 3, 1), 3)
    assert client.result(run, "collect") == [
        order,
        2025,
        HOSTILE,
        since,
        0.5,
        False,
        "b",
        "2025-03-01/28",  # The run's date, and the previous day (February 28).
        "${HOME}",
    ]
    assert client.result(run, "times") == [2, 6]
    assert client.result(run, "context") == [[1, 3], since]
    assert [found.id for found in client.runs(selector="team=typed")] == [run.id]
    assert list(client.logs(run)) == []


def test_map_creates_one_task_per_value(berth_run: RunJob, client: berth.Client) -> None:
    results = berth_run(flows.maps)
    assert (results["empty"], results["nested"]) == ([], [[1, 1]])
    assert results["mixed"] == ["dede", "", (1, 1), "truetrue"]
    assert results["collect"] == [[], [0, 2], ["aa", "11"], [1.0, 8], ["x" * 10], [1, 2, 3]]
    assert client.tasks(results.run, "mixed")[0].value == "de"
    progress = client.tasks(results.run, "noisy")[0].view.attempts[0].progress
    assert (progress.done, progress.total, progress.note, progress.unit) == (42, 100, "showing", "rows")


def test_large_results_pass_through_the_blob_store(berth_run: RunJob, client: berth.Client) -> None:
    results = berth_run(flows.large)
    assert results["files"] == [b"bab", "xx"]
    assert results["pages"] == client.outputs(results.run, "times-4")["berth_items"] == ["y" * 30_000] * 3
    assert results["items"] == [b"z" * 200_000]


def test_conditions_select_a_block(berth_run: RunJob) -> None:
    # The first block runs if `full` is set or 50 rows exceed `limit` (default 10). A skipped block yields
    # None.
    assert berth_run(flows.conditions)["collect"] == ["bulkbulk", None]
    assert berth_run(flows.conditions, limit=50, full=True)["collect"] == ["bulkbulk", None]
    results = berth_run(flows.conditions, limit=50)
    assert results["collect"] == [None, "insert"]
    assert set(results) == {"same", "insert", "collect"}


def test_branch_selects_tasks_by_name(berth_run: RunJob) -> None:
    assert berth_run(flows.branches, name="left")["collect"] == ["l", None]
    assert berth_run(flows.branches, name="right")["collect"] == [None, "rr"]
    with pytest.raises(berth.RunFailed, match="'up' is not directly downstream"):
        berth_run(flows.branches, name="up")


def test_items_fail_and_are_skipped_on_their_own(berth_run: RunJob) -> None:
    # The items are 2, 0, -1, 4 and 8: 0 fails, and -1 skips itself. Only inverses above 0.2 go on, as pairs
    # of item and inverse, which `times` repeats.
    results = berth_run(flows.groups)
    assert results["each.invert"] == [0.5, 0.25, 0.125]
    assert results["collect"] == [(2, 0.5, 2, 0.5), (4, 0.25, 4, 0.25)]


def test_nested_tasks_see_the_values_that_they_capture(berth_run: RunJob) -> None:
    # Each task captures its own mark from a loop, and repeats it 0 + 1 + 2 times.
    results = berth_run(flows.nested, who="bo")
    assert (results["greet"], results["greet-2"]) == ("HELLO, BO!!!", "HELLO, BO???")

    # The job function would make its calls in another order on a node, but never runs there.
    results = berth_run(flows.unstable)
    assert (results["add"], results["add-2"]) == (1, 2)


def test_functions_mix_with_other_tasks(berth_run: RunJob, client: berth.Client) -> None:
    client.apply(flows.child)
    results = berth_run(flows.steps)

    # The shell task echoes "a b" and counts a file's 2 lines. The child job doubles `times(2)`, giving 8.
    assert (results["collect"], results["custom"]) == ("a b 2", "hello")
    assert client.result(next(client.runs("child")), "times") == 8
    assert results["labels.label"] == ["<1>", "<2>"]
    assert results["with-dir"] and not results["without-dir"]
    assert not {"logging", "berth._authoring.job", "berth._values.tagged"} & set(results["modules"])


def test_failures_name_the_users_code(client: berth.Client) -> None:
    run = client.wait(client.start(flows.failures), check=False)
    log = "\n".join(line.text for line in client.logs(run, "invert"))

    # Lines count from the decorator of `invert`: it logs 4 lines below, and calls `share` 7 lines below.
    invert, share = flows.invert.__wrapped__.__code__.co_firstlineno, shop.share.__code__.co_firstlineno
    assert log.startswith(f"INFO flows.py:{invert + 4} inverting 0\nTraceback")
    assert re.findall(r'File "(.*)", line (\d+)', log) == [
        ("flows.py", str(invert + 7)),
        ("shop.py", str(share + 1)),
    ]
    assert json.loads(flows.failures.text)["tasks"][0]["python"]["args"] == [f"flows.py:{invert}", "invert"]
    assert "the type builtins.object is not supported" in next(client.logs(run, "odd")).text
    assert "`map` requires a list, not str" in next(client.logs(run, "same")).text
    assert (client.result(run, "alert"), client.result(run, "cleanup")) == ("failed", "done")
    with pytest.raises(berth.NotFound):
        client.result(run, "odd")


def test_task_reads_secrets_and_connections(berth_run: RunJob, cluster: Cluster) -> None:
    cluster.berth("secret set api/key --tenant acme", stdin=b"abcdefgh")
    cluster.berth(
        "connection set crm --tenant acme --kind pg --endpoint db:5433/crm --account ann",
        stdin=b"12345678",
    )

    # The task reverses both secrets, because a result that contains a secret is rejected.
    assert berth_run(flows.credentials)["read"] == ["hgfedcba", "87654321", 5433]

"""A task that has succeeded has a result, which is complete and free of its secrets.

The jobs are in `project/results.py`.
"""

from collections import defaultdict
from datetime import date
from pathlib import Path

import numpy as np
import pandas as pd
import polars as pl
import pytest
import results
from cluster import Cluster

import berth
from berth import _context
from berth._values import SEARCHABLE_FLAG, Encoder, archive, to_line

SECRET = 'pä"ss/word'


def logs(client: berth.Client, run: berth.Run | str) -> str:
    return "\n".join(line.text for line in client.logs(run))


@pytest.mark.parametrize("how", ["_exit", "overwrite", "exec", "exit"])
def test_exit_without_a_result_fails_the_task(client: berth.Client, how: str) -> None:
    # The job squares 1, 2 and 3 in three tasks. The second exits with code 0, in the way that `how` names.
    run = client.wait(client.start(results.exits, {"how": how}), check=False)
    assert run.status == "failed"
    (step, _) = run.view.steps
    assert (step.succeeded, step.failed) == (2, 1)
    assert "result" in f"{step.first_failure} {logs(client, run)}"


def test_forked_child_and_unread_exit_are_no_failures(client: berth.Client) -> None:
    assert client.result(client.run(results.exits, {"how": "fork"}), "echo") == ([1, 4, 9],)
    assert client.result(client.run(results.exits_unread), "square") is None


def test_stop_signal_runs_finally(client: berth.Client) -> None:
    # The task times out after 2 s. The stop must run its `finally` block, but not its `except Exception`.
    run = client.wait(client.start(results.stopped), check=False, timeout=50)
    lines = logs(client, run).splitlines()
    assert run.status == "failed" and "cleanup" in lines and "caught" not in lines
    assert sum("Traceback" in line for line in lines) == 1, lines


def test_script_runs_finally_with_sigint(client: berth.Client) -> None:
    job = berth.Job("interrupted")
    code = "import time\ntry: time.sleep(60)\nfinally: print('cleanup')"
    job.add("work", python={"code": code}, timeout="3s", stop_signal="SIGINT")
    assert "cleanup" in logs(client, client.wait(client.start(job), check=False)).splitlines()


@pytest.mark.parametrize("form", ["small", "large", "bytes", "key", "password", "large password"])
def test_result_with_a_secret_fails_at_any_size(cluster: Cluster, client: berth.Client, form: str) -> None:
    cluster.berth("secret set leak/password --tenant acme", SECRET.encode())
    cluster.berth("secret set leak/url --tenant acme", b"postgres://ann:Zk81-long-password@db/shop")
    run = client.wait(client.start(results.leaks, {"form": form}), check=False)
    assert run.status == "failed" and "contains the value of a secret" in str(run.view.steps[0].first_failure)
    assert client.result(client.run(results.leaks, {"form": "length"}), "leak") == [len(SECRET), b"\xff\0"]


def test_binary_formats_do_not_hide_a_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_context, "call", {"flags": [SEARCHABLE_FLAG]})
    text = "Zk81-long-password"
    rows = [text[:5], f"{text}{text}", *map(str, range(5000))]
    tables = [pd.DataFrame({"a": rows}), pl.DataFrame({"a": rows}), pl.DataFrame({"a": rows}).to_arrow()]
    arrays = [np.array(rows), np.array([(1, text)], "i2,U30")]

    for value in [*tables, *arrays, rows, bytearray(text.encode()), defaultdict(int, a=text), Path(text)]:
        encoder = Encoder(allow_pickle=True)
        archive.write(str(tmp_path / "value"), to_line(encoder.encode(value)), encoder.attachments)
        assert text.encode() in (tmp_path / "value").read_bytes(), type(value)
        assert repr(archive.read(str(tmp_path / "value"), allow_pickle=True)) == repr(value)


def test_registered_and_pickled_types(client: berth.Client) -> None:
    run = client.run(results.types)

    # 5 cents are doubled twice. `missing` reads an absent key, which gives 0 only in a real `defaultdict`.
    assert client.result(run, "double-2").cents == 20
    assert client.result(run, "missing") == [0]
    with pytest.raises(berth.Invalid, match="allow_pickle"):
        client.result(run, "count")
    assert type(client.result(run, "count", allow_pickle=True)[0]) is defaultdict


def test_optional_and_json_parameters(client: berth.Client) -> None:
    run = client.run(results.optional, {"config": {"rows": [1, None]}})
    assert client.result(run, "echo") == ([1, None], None, None, None)

    # The second task runs only if `region` is given.
    assert [step.skipped for step in run.view.steps] == [0, 1]
    given = {"config": {"rows": "${a}"}, "region": "eu", "limit": 0, "day": date(2026, 1, 2)}
    run = client.run(results.optional, given)
    assert client.result(run, "echo") == ("${a}", "eu", 0, date(2026, 1, 2))
    assert client.result(run, "regional") == ()
    for invalid in [{"config": "{"}, {"config": "{}", "limit": "many"}]:
        with pytest.raises(berth.Invalid, match="expected"):
            client.start(results.optional, invalid)


def test_result_that_cannot_be_stored_fails_only_if_it_is_read(client: berth.Client) -> None:
    run = client.run(results.unsupported_unread)
    assert logs(client, run).count("the command ran") == 1
    assert "`CompletedProcess`" in run.view.steps[0].warning
    with pytest.raises(berth.NotFound, match="could not be stored"):
        client.result(run, "command")

    failed = client.wait(client.start(results.unsupported_read), check=False)
    assert failed.status == "failed" and "CompletedProcess is not supported" in logs(client, failed)


def test_task_configures_its_own_logging(client: berth.Client) -> None:
    run = client.run(results.own_logging)
    assert client.result(run, "log_to_file") == "to the file\n"
    assert "to the log" in logs(client, run) and "to the file" not in logs(client, run)


def test_directory_passes_to_a_task_and_a_file_to_the_client(client: berth.Client) -> None:
    job = berth.Job("files")
    pack = 'mkdir -p d/sub; printf "\\377a" > d/sub/f; tar -czf t -C d .; echo "tar<t" > $BERTH_OUTPUT'
    job.add("pack", exec={"command": ["sh", "-ec", pack]})
    script = """
        cp src/sub/f f; echo $BERTH_TASK_INDEX >> f
        printf 'report<f\\nforged=%s' "$TAR" > $BERTH_OUTPUT
    """
    job.add(
        "read",
        after=["pack"],
        count=2,
        env={"TAR": "${tasks.pack.outputs.tar}"},
        files={"src": {"output": "tasks.pack.outputs.tar", "unpack": True}},
        exec={"command": ["sh", "-ec", script]},
    )
    run = client.run(job)

    assert client.output_file(run, "pack", "tar").startswith(b"\x1f\x8b")
    assert client.output_file(run, "read", "report", index=1) == b"\xffa1\n"
    with pytest.raises(berth.Invalid, match="has 2 values"):
        client.output_file(run, "read", "report")
    with pytest.raises(berth.Invalid, match="is text"):
        client.output_file(run, "read", "forged", index=0)
    with pytest.raises(berth.NotFound):
        client.output_file(run, "pack", "absent")

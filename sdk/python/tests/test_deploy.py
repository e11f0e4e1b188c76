"""A deployed job changes only when someone asks for that.

`job apply` deploys a job. `job run FILE` only tries a file: a job that has never been applied stays a draft
with inactive triggers, and a file that differs from a deployed job runs as `NAME-trial`.

`flows(name, value)` is a yearly job whose task returns `value`, so another value stands for an edit.
`cluster.check(directory, line, *texts)` runs a command line, which must print each text, and must succeed
unless `succeeds=False`.
"""

import json
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, write

import berth


def flows(name: str, value: int) -> dict[str, str]:
    job = f"@berth.job({name!r}, schedule={{'cron': '0 2 1 1 *'}})\ndef flow(): work()"
    return {"flows.py": f"import berth\n@berth.task\ndef work(): return {value}\n{job}"}


def show(cluster: Cluster, name: str) -> Any:
    return cluster.berth(f"job show acme/{name}")


def test_only_apply_activates_a_schedule(cluster: Cluster, client: berth.Client, tmp_path: Path) -> None:
    for value in [1, 2]:
        cluster.check(write(tmp_path, flows("draft", value)), "berth job run flows.py --wait", "inactive")
    assert client.result(next(client.runs("draft")), "work") == 2
    cluster.check(tmp_path, "berth job rollback draft 1", "never been applied", succeeds=False)
    assert not show(cluster, "draft")["next_ms"]
    cluster.check(tmp_path, "berth job apply flows.py", "registered, version 2")
    assert show(cluster, "draft")["next_ms"]
    assert "inactive" not in cluster.check(tmp_path, "berth job run flows.py --wait")


def test_trying_a_file_leaves_the_deployed_job(
    cluster: Cluster, client: berth.Client, tmp_path: Path
) -> None:
    cluster.check(write(tmp_path, flows("tried", 1)), "berth job apply .")
    assert "trial" not in cluster.check(tmp_path, "berth job run flows.py --wait")
    cluster.check(write(tmp_path, flows("tried", 2)), "berth job run flows.py --wait", "`tried-trial`")
    assert client.result(next(client.runs("tried-trial")), "work") == 2
    assert show(cluster, "tried-trial")["triggers_inactive"]
    other = berth.Job("tried")
    other.add("work", exec={"command": ["true"]})
    with pytest.raises(berth.Conflict, match="would replace job `tried`"):
        client.start(other)
    assert client.result(client.run("tried"), "work") == 1
    cluster.check(tmp_path, "berth job apply flows.py", "registered, version 2")


def test_applying_a_directory_leaves_a_job_stopped(cluster: Cluster, tmp_path: Path) -> None:
    cluster.check(write(tmp_path, flows("halted", 1)), "berth job apply .")
    cluster.check(tmp_path, "berth job stop halted")
    for options in [" --plan", ""]:
        cluster.check(tmp_path, f"berth job apply .{options}", "unchanged", "berth job resume acme/halted")
    cluster.check(tmp_path, "berth job run flows.py --wait")
    applied = json.loads(cluster.check(write(tmp_path, flows("halted", 2)), "berth job apply . -o json"))
    assert applied["jobs"][0]["version"] == 2 and "stays stopped" in str(applied)
    assert not show(cluster, "halted")["enabled"]
    cluster.check(tmp_path, "berth job resume halted")
    assert show(cluster, "halted")["enabled"] and show(cluster, "halted")["next_fire_ms"]


def test_job_with_a_trigger_is_deployed_however_it_was_applied(cluster: Cluster, tmp_path: Path) -> None:
    cluster.check(write(tmp_path, flows("single", 1)), "berth job apply flows.py")
    cluster.check(tmp_path, "berth job stop single")
    for value in [1, 2, 3]:
        cluster.check(write(tmp_path, flows("single", value)), "berth job run flows.py --wait")
    assert not show(cluster, "single")["enabled"] and show(cluster, "single")["version"] == 1


def test_trial_replaces_no_other_job_and_says_how_it_differs(
    cluster: Cluster, client: berth.Client, tmp_path: Path
) -> None:
    for name in ["taken", "taken-trial"]:
        cluster.check(write(tmp_path, flows(name, 1)), "berth job apply flows.py")
    cluster.check(write(tmp_path, flows("callee", 1)), "berth job apply flows.py")
    job = berth.Job("taken", schedule={"cron": "0 2 1 1 *", "timezone": "Asia/Tokyo"})
    job.add("call", job={"name": "callee"})
    write(tmp_path, {"job.json": job.text})
    cluster.check(tmp_path, "berth job run job.json", "another job has that name", succeeds=False)
    cluster.check(tmp_path, "berth job delete taken-trial")
    cluster.check(tmp_path, "berth job run job.json --wait", "registered job `callee`")
    assert next(client.runs("taken-trial")).view.timezone == "Asia/Tokyo"

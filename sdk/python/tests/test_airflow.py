"""Runs the DAG from the guide, with extra tasks, in a real Airflow.

`shell(name, script)` is a job with one task, `work`. `cluster.gate(name)` is a shell command that blocks
until `cluster.open(name)` is called.
"""

import json
import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, shell
from guide import blocks

import berth

EXTRA_TASKS = """
    import berth
    from datetime import timedelta

    fails = berth.Job("fails")
    fails.add("work", fake={"exit_code": 3})
    BerthOperator(task_id="fails", conn_id="berth", job=fails)
    BerthOperator(task_id="slow", conn_id="berth", job="slow", execution_timeout=timedelta(seconds=10))
    length = "{{ ti.xcom_pull('greet')['say']['length'][0] }}"
    greet >> BerthOperator(task_id="again", conn_id="berth", job="greet", job_params={"who": length})
"""


@pytest.mark.timeout(900)
def test_airflow_runs_jobs_shows_logs_and_cancels(
    client: berth.Client, cluster: Cluster, tmp_path: Path
) -> None:
    client.apply(berth.Spec(blocks("yaml")[0]))
    client.apply(shell("slow", cluster.gate("never")))
    (dag,) = (code for code in blocks("python") if "airflow" in code)
    (tmp_path / "dags").mkdir()
    (tmp_path / "dags/greetings.py").write_text(dag + EXTRA_TASKS)
    connection = {"conn_type": "generic", "host": ",".join(cluster.servers), "password": cluster.token}
    env = os.environ | {
        "AIRFLOW_HOME": str(tmp_path),
        "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
        "AIRFLOW_CONN_BERTH": json.dumps(connection),
    }

    def airflow(line: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "airflow", *line.split()]
        process = subprocess.run(
            command, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        print(process.stdout)
        return process

    airflow("db migrate").check_returncode()
    process = airflow("dags test greetings 2026-01-31")

    # The DAG fails because of `fails` and `slow`. `again` greets 10, the length of "2026-01-31".
    assert process.returncode != 0
    for text in ["say | hello, 2026-01-31", "say | hello, 10", "work: failed(exit code 3)"]:
        assert text in process.stdout
    assert [client.wait(run, check=False).status for run in client.runs("slow")] == ["cancelled"]


def test_lost_response_leaves_no_active_run(
    client: berth.Client, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AIRFLOW_HOME", str(tmp_path))
    monkeypatch.setenv("BERTH_SERVER", ",".join(cluster.servers))
    monkeypatch.setenv("BERTH_TOKEN", cluster.token)
    start = berth.Client.start

    def lose_response(*args: Any, **kwargs: Any) -> None:
        # Fail only the first call, and only once its task has printed a line and thus ignores SIGTERM.
        monkeypatch.setattr(berth.Client, "start", start)
        next(client.logs(start(*args, **kwargs), follow=True))
        raise berth.OutcomeUnknown("the response was lost")

    monkeypatch.setattr(berth.Client, "start", lose_response)
    job = shell("ignores-sigterm", f"trap '' TERM; echo up; {cluster.gate('never')}", stop_grace="2s")
    # Airflow reads its settings when it is imported.
    operator = import_module("berth.airflow").BerthOperator(task_id="a", job=job)
    with pytest.raises(berth.OutcomeUnknown):
        operator.execute({})
    assert [run.status for run in client.runs("ignores-sigterm")] == ["cancelled"]

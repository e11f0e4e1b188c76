"""A real Airflow runs the DAG of the guide, with more tasks."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import Cluster, shell
from guide import blocks

import berth

MORE = """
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
    (tmp_path / "dags/greetings.py").write_text(dag + MORE)
    connection = {"conn_type": "generic", "host": ",".join(cluster.servers), "password": cluster.token}
    env = os.environ | {
        "AIRFLOW_HOME": str(tmp_path),
        "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
        "AIRFLOW_CONN_BERTH": json.dumps(connection),
    }

    def airflow(line: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "airflow", *line.split()]
        done = subprocess.run(command, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        print(done.stdout)
        return done

    airflow("db migrate").check_returncode()
    done = airflow("dags test greetings 2026-01-31")
    assert done.returncode != 0
    for text in ["say | hello, 2026-01-31", "say | hello, 10", "work: failed(exit code 3)"]:
        assert text in done.stdout
    assert [client.wait(run, check=False).status for run in client.runs("slow")] == ["cancelled"]

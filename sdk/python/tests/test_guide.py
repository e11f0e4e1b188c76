import os
import subprocess
import sys
from pathlib import Path

from cluster import ROOT, Cluster
from guide import blocks


def test_guide_prints_documented_output(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "greet.yaml").write_text(blocks("yaml")[0])
    (tmp_path / "guide.py").write_text("\n".join(code for code in blocks("python") if "airflow" not in code))
    env = {**os.environ, "BERTH_SERVER": ",".join(cluster.servers), "BERTH_TOKEN": cluster.token}
    process = subprocess.run(
        [sys.executable, "guide.py"], cwd=tmp_path, env=env, text=True, capture_output=True
    )
    assert process.stderr == ""
    assert process.stdout == "".join(blocks("text"))


def test_example_for_developers_runs(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "hello.yaml").write_text(blocks("yaml", "grpc.md")[0])
    (tmp_path / "example.py").write_text(blocks("python", "grpc.md")[0])
    cluster.check(tmp_path, "python example.py", "succeeded\nsay | hello\n")


def test_jobs_of_the_guide_run(cluster: Cluster, tmp_path: Path) -> None:
    example, *others = blocks("python", "python.md")
    assert example == (ROOT / "examples/sales/flows.py").read_text()
    (tmp_path / "flows.py").write_text("\n".join(others))

    cluster.berth("variable set bucket lake-staging --tenant acme")

    # The first three text blocks belong to the example project.
    outputs = blocks("text", "python.md")[3:]
    sessions = [code for code in blocks("sh", "python.md") if code.startswith("berth job run flows.py")]
    for session, output in zip(sessions, outputs, strict=True):
        run, logs = session.splitlines()
        cluster.check(tmp_path, run)
        cluster.check(tmp_path, logs, output)

    cluster.check(tmp_path, "pytest flows.py")

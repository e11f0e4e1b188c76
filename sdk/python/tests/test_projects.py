"""Whole projects, through the CLI, a script and the pytest plugin."""

import json
import shutil
import subprocess
import sys
import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest
from cluster import ROOT, Cluster, write

# The expected price is 100 + 20 (TAX, from another module) + 2 (an uploaded file) + 1 (the task's own file).
JOB = """
import berth, dataclasses, pathlib

@dataclasses.dataclass
class Price:
    cents: int

@berth.task
def add(price):
    pathlib.Path("data/more.txt").write_text("1")
    return Price(price.cents + TAX + sum(int(fee.read_text()) for fee in pathlib.Path().rglob("*.txt")))

@berth.job
def layout():
    add(Price(100))

if __name__ == "__main__":
    client = berth.Client()
    assert not client.apply(layout).changed
    assert client.result(next(client.runs("layout")), "add") == Price(123)
"""


@pytest.mark.parametrize(
    # The job's file, the module from which it imports TAX, further files, and Python's argument to run it.
    ("file", "module", "others", "script"),
    [
        ("my-flows.py", "tax", ["tax.py"], "my-flows.py"),
        ("dags/flows.py", "lib.tax", ["lib/tax.py", ".git/HEAD"], "-mdags.flows"),
        ("src/shop/flows.py", ".tax", ["src/shop/tax.py", "src/shop/__init__.py"], "-mshop.flows"),
    ],
)
def test_cli_and_script_submit_the_same_job(
    cluster: Cluster, tmp_path: Path, file: str, module: str, others: list[str], script: str
) -> None:
    files = {file: f"from {module} import TAX{JOB}", "data/fee.txt": "2", "pyproject.toml": ""}
    write(project := tmp_path / "project", files | dict.fromkeys(others, "TAX = 20"))
    for command in [f"berth job run {file} --wait", f"env PYTHONPATH=src python {script}"]:
        process = cluster.run_in(project, *command.split())
        assert process.returncode == 0, process.stdout
    # The script has applied the job, so running the next case's file would not replace it.
    cluster.check(project, "berth job delete layout")


@pytest.mark.parametrize(
    ("file", "text", "message"),
    [
        ("flows.py", "@berth.job\ndef a(full: bool):\n    full is True", 'flows.py", line 4, in a\n'),
        ("flows.py", "berth.Client().start('a')", "under `if __name__"),
        ("flows.py", "berth.task(lambda x: x).expand(x=[1])", "use `.map(values)`"),
        ("json.py", "", "another module is named `json`"),
    ],
)
def test_cli_reports_errors_in_the_file(
    cluster: Cluster, tmp_path: Path, file: str, text: str, message: str
) -> None:
    write(tmp_path, {file: f"import berth\n{text}"})
    process = cluster.run_in(tmp_path, "berth", "job", "run", file)
    assert process.returncode != 0 and message in process.stdout, process.stdout
    assert "_authoring" not in process.stdout


def test_example_passes_its_own_test(cluster: Cluster, tmp_path: Path) -> None:
    """The node installs pandas from the package index."""
    process = cluster.run_in(shutil.copytree(ROOT / "examples/sales", tmp_path / "sales"), "pytest")
    assert process.returncode == 0, process.stdout


def test_version_is_that_of_the_workspace() -> None:
    assert (
        version("berth-scheduler")
        == tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    )


@pytest.mark.parametrize(
    "call",
    [
        "start('report')",
        "run('report')",
        "set_calendar('bank', [])",
        "delete_calendar('bank')",
        "set_semaphore('db', 1)",
        "delete_semaphore('db')",
        "scale_service('web', 1)",
        "restart_service('web')",
        "promote_service('web')",
        "rollback_service('web')",
        "stop_service('web')",
        "delete_service('web')",
    ],
)
def test_unguarded_write_is_rejected_before_connecting(tmp_path: Path, call: str) -> None:
    # The CLI imports a file to find its jobs, which must not change the cluster. Nothing listens on port 1.
    script = tmp_path / "unguarded.py"
    script.write_text(f"import berth\nberth.Client('127.0.0.1:1', timeout=1).{call}\n")
    (tmp_path / "request.json").write_text(json.dumps({"file": str(script)}))
    export = [sys.executable, "-m", "berth._cli", "export", str(tmp_path)]
    result = subprocess.run(export, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "move it under `if __name__" in result.stderr

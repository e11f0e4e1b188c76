"""Compares the CPU time of `berth.dbt` for 20 small models with that of one `dbt build`.

Run this file as root, so that tasks have a sandbox. Its argument is the path of the `berth` program.
"""

import os
import resource
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import ROOT, wait_until, write

import berth

MODELS = 20
# The models form this many independent chains: model N selects from model N - WIDTH.
WIDTH = 4
# All tasks together may use this multiple of the CPU time of `dbt build`.
TARGET = 4


def write_project(project: Path) -> None:
    for number in range(MODELS):
        source = "range(100)" if number < WIDTH else f"{{{{ ref('m{number - WIDTH}') }}}}"
        write(project, {f"models/m{number}.sql": f"select * from {source}"})
    for name in ("dbt_project.yml", "profiles.yml", "pyproject.toml", "on_duckdb.py", ".gitignore"):
        shutil.copy(ROOT / "examples/dbt" / name, project)

    subprocess.run(["uv", "venv", "-q", "--python", sys.executable], cwd=project, check=True)
    install = ["uv", "pip", "install", "-q", "--python", ".venv/bin/python", "--compile-bytecode"]
    subprocess.run([*install, "-r", "pyproject.toml"], cwd=project, check=True)


def dbt_seconds(project: Path) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([".venv/bin/dbt", "build", "--quiet"], cwd=project, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def task_seconds(program: Path, project: Path) -> dict[str, float]:
    """Measures the second of two runs, because the first one installs dbt on the node."""
    socket, data = project.parent / "berth.sock", project.parent / "data"
    options = ["--listen=127.0.0.1:0", f"--socket={socket}", f"--writable={data}"]
    with subprocess.Popen([program, "dev", *options]) as server:
        try:
            wait_until("the server", socket.exists)
            for name in ("first", "second"):
                command = ["job", "run", "on_duckdb.py", "--wait", "-p", f"file={data}/{name}.duckdb"]
                subprocess.run([program, *command, f"--server=unix:{socket}"], cwd=project, check=True)

            with berth.Client(f"unix:{socket}") as client:
                run = next(client.runs("library_duckdb"))
                return {
                    task.name: sum(attempt.cpu.ToMilliseconds() for attempt in task.view.attempts) / 1e3
                    for task in client.tasks(run)
                }
        finally:
            server.terminate()


def main() -> None:
    os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        project = Path(directory, "library")
        write_project(project)
        tasks = task_seconds(Path(sys.argv[1]).absolute(), project)
        baseline = dbt_seconds(project)

    for name, seconds in tasks.items():
        print(f"{name:20} {seconds:5.1f} s")
    total = sum(tasks.values())
    print(f"tasks {total:.1f} s, dbt build {baseline:.1f} s, ratio {total / baseline:.2f} (target {TARGET})")
    sys.exit(not 0 < total <= TARGET * baseline)


if __name__ == "__main__":
    main()

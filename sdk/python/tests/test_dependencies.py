"""Nodes install what the author's project resolves to. Most tests use the real package index.

`project(name, *dependencies)` is a pyproject.toml with version 1.5. `flows(name, expression, task, job)` is a
job file whose only task returns the expression; the last two are the arguments of its decorators. Tests pin
`six` to the old release 1.15.0, so that a node that ignored the pin would report a newer one.
"""

import subprocess
import threading
import zipfile
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, write

import berth

BACKEND = "[build-system]\nrequires = ['hatchling']\nbuild-backend = 'hatchling.build'\n"
POETRY_LOCK = '[[package]]\nname = "six"\nversion = "1.15.0"\n'
SIX = "__import__('six').__version__"


def project(name: str, *dependencies: str, rest: str = "") -> str:
    return f"[project]\nname = '{name}'\nversion = '1.5'\ndependencies = {list(dependencies)}\n{rest}"


def flows(name: str, expression: str, task: str = "", job: str = "") -> str:
    head = f"import berth\n@berth.task({task})\ndef work():\n    return {expression}\n"
    return f"{head}@berth.job({name!r}, {job})\ndef flow():\n    work()\n"


class Runner:
    def __init__(self, cluster: Cluster, client: berth.Client, directory: Path) -> None:
        self._cluster, self._client, self.directory = cluster, client, directory
        subprocess.run(["git", "init", "-q", directory], check=True)

    def run(self, name: str, file: str = "flows.py") -> Any:
        """Returns the result of the task `work`, and checks that the project is left as it was."""
        before = sorted(self.directory.rglob("*"))
        self.check(f"berth job run {file} --wait")
        assert sorted(self.directory.rglob("*")) == before
        run = next(self._client.runs(name))
        assert not any("did not pin" in line.text for line in self._client.logs(run))
        return self._client.result(run, "work")

    def check(self, line: str, *expected: str, succeeds: bool = True) -> None:
        output = self._cluster.check(self.directory, line, *expected, succeeds=succeeds)
        assert "Traceback" not in output, output


@pytest.fixture
def runner(cluster: Cluster, client: berth.Client, tmp_path: Path) -> Runner:
    return Runner(cluster, client, tmp_path / "project")


@pytest.mark.parametrize("is_locked", [False, True])
def test_workspace_member_hides_the_public_package(runner: Runner, is_locked: bool) -> None:
    root = "[tool.uv.workspace]\nmembers = ['packages/*']\n[tool.uv.sources]\nsix = { workspace = true }"
    files = {
        "pyproject.toml": root,
        "packages/six/pyproject.toml": project(
            "six", "shared", rest=f"[tool.uv.sources]\nshared.path = '../../shared'\n{BACKEND}"
        ),
        "packages/six/src/six/__init__.py": "from shared import NAME as __version__",
        "shared/pyproject.toml": project("shared", rest=BACKEND),
        "shared/shared/__init__.py": "NAME = 'ours'",
        "packages/etl/pyproject.toml": project("etl", "six"),
        "packages/etl/flows.py": "import six\n"
        + flows("workspace", SIX, "requirements=['python-dateutil', 'six']"),
    }
    write(runner.directory, files)
    if is_locked:
        runner.check("uv lock")
    assert runner.run("workspace", "packages/etl/flows.py") == "ours"


def test_member_alone_cannot_be_uploaded(runner: Runner) -> None:
    spec = "{ apiVersion: berth/v1, kind: Job, name: a, tasks: [{ name: a, python: { module: six } }] }"
    root = "[tool.uv.workspace]\nmembers = ['*']\nexclude = ['.git']\n[tool.uv.sources]\nsix.workspace = true"
    files = {"six/pyproject.toml": project("six", rest=BACKEND), "etl/pyproject.toml": project("etl", "six")}
    write(runner.directory, files | {"pyproject.toml": root, "etl/job.yaml": spec})
    runner.check("berth job apply etl/job.yaml", "six is outside the uploaded", "--upload", succeeds=False)


def test_path_dependency_must_be_uploaded(runner: Runner) -> None:
    files = {
        "etl/pyproject.toml": project("etl", "shared", rest="[tool.uv.sources]\nshared.path = '../shared'"),
        "etl/flows.py": flows("path", "__import__('shared').NAME"),
        "shared/pyproject.toml": project("shared", rest=BACKEND),
        "shared/shared/__init__.py": "NAME = 'first'",
    }
    write(runner.directory, files)
    runner.check(
        "berth job apply etl/flows.py", f"upload {runner.directory} instead", "upload=", succeeds=False
    )
    write(runner.directory, {"etl/flows.py": flows("path", "__import__('shared').NAME", job="upload='..'")})
    assert runner.run("path", "etl/flows.py") == "first"
    write(runner.directory, {"shared/shared/__init__.py": "NAME = 'second'"})
    assert runner.run("path", "etl/flows.py") == "second"


@pytest.mark.parametrize("others", [{}, {"requirements.txt": "six==1.15.0"}])
def test_own_package_is_installed(runner: Runner, others: dict[str, str]) -> None:
    package = "from importlib.metadata import version\nVERSION = version('shop')\ndef main(): print(VERSION)"
    files = {
        "pyproject.toml": project(
            "shop", "six", "berth", "berth-scheduler", rest=f"scripts.shop = 'shop:main'\n{BACKEND}"
        ),
        "src/shop/__init__.py": package,
        "flows.py": "import shop, subprocess\n" + flows("own", "subprocess.getoutput('shop')"),
    }
    write(runner.directory, files | others)
    assert runner.run("own") == "1.5"


def test_requirements_file_locks_the_project(runner: Runner) -> None:
    files = {"pyproject.toml": project("p", "six>=1.10"), "requirements.txt": "six==1.15.0\n    # via p"}
    write(runner.directory, files | {"flows.py": flows("compiled", SIX)})
    assert runner.run("compiled") == "1.15.0"


def test_lock_holds_with_more_requirements_and_must_be_current(runner: Runner) -> None:
    files = {
        "pyproject.toml": project("p", "six"),
        "flows.py": flows("locked", SIX, "requirements=['python-dateutil']"),
    }
    write(runner.directory, files)
    runner.check("uv lock --upgrade-package six==1.15.0")
    assert runner.run("locked") == "1.15.0"
    write(runner.directory, {"pyproject.toml": project("p", "six", "idna")})
    runner.check("berth job apply flows.py", "uv.lock is out of date; run `uv lock`", succeeds=False)


@pytest.mark.parametrize(
    ("files", "command"),
    [
        ({"pyproject.toml": project("p", "six>=1.10"), "poetry.lock": POETRY_LOCK}, "poetry export"),
        (
            {"pyproject.toml": f"[tool.poetry]\npackage-mode = false\ndependencies.six = '*'\n{BACKEND}"},
            "poetry export",
        ),
        ({"pyproject.toml": project("p", "six"), "pdm.lock": POETRY_LOCK}, "pdm export"),
        ({"Pipfile.lock": '{"default": {"six": {"version": "==1.15.0"}}}'}, "pipenv requirements"),
    ],
)
def test_other_lock_files_must_be_exported(runner: Runner, files: dict[str, str], command: str) -> None:
    write(runner.directory, files | {"flows.py": flows("exported", SIX)})
    runner.check("berth job apply flows.py", command, succeeds=False)
    if POETRY_LOCK in files.values():
        write(runner.directory, {"requirements.txt": "six==1.16.0"})
        runner.check("berth job apply flows.py", "disagree about six", command, succeeds=False)
    write(runner.directory, {"requirements.txt": "six==1.15.0 ; python_version >= '3.9'"})
    assert runner.run("exported") == "1.15.0"


@pytest.fixture
def wheel_server(tmp_path: Path) -> Iterator[tuple[Path, str]]:
    """Serves a directory of wheels, and returns it with its URL."""
    (directory := tmp_path / "wheels").mkdir()
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=directory)
    ) as server:
        threading.Thread(target=server.serve_forever).start()
        yield directory, f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def add_wheel(directory: Path, version: str, python: str = ">=3") -> None:
    with zipfile.ZipFile(directory / f"greeting-{version}-py3-none-any.whl", "w") as wheel:
        info = f"greeting-{version}.dist-info"
        wheel.writestr("greeting.py", f"VERSION = {version}")
        wheel.writestr(
            f"{info}/METADATA",
            f"Metadata-Version: 2.1\nName: greeting\nVersion: {version}\nRequires-Python: {python}\n",
        )
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


@pytest.mark.parametrize("kind", ["project", "requirements", "script"])
def test_newer_packages_create_no_version(
    cluster: Cluster,
    runner: Runner,
    wheel_server: tuple[Path, str],
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
) -> None:
    name, (wheels, url) = f"newer-{kind}", wheel_server

    def declare(requirement: str) -> None:
        settings = f"[tool.uv]\nno-index = true\nfind-links = ['{url}']"
        block = "".join(
            f"# {line}\n"
            for line in ["/// script", f"dependencies = ['{requirement}']", *settings.split("\n"), "///"]
        )
        code = flows(name, "__import__('greeting').VERSION")
        files = {
            "project": {"pyproject.toml": project("p", requirement, rest=settings)},
            "requirements": {"requirements.txt": f"--no-index\n-f {url}\n{requirement}"},
            "script": {"flows.py": block + code},
        }
        write(runner.directory, {"flows.py": code} | files[kind])

    monkeypatch.setenv("UV_NO_CACHE", "1")
    add_wheel(wheels, "1", ">=3.10")
    declare("greeting")
    runner.check("berth job apply flows.py")

    # A new release alone changes neither the plan, nor the job, nor what the node installs.
    add_wheel(wheels, "2")
    viewer = cluster.berth(f"token create acme/{name} --role viewer")["token"]
    runner.check(f"env BERTH_TOKEN={viewer} berth job apply flows.py --plan", "unchanged")
    runner.check("python -c 'import berth, flows; assert not berth.Client().apply(flows.flow).changed'")
    assert runner.run(name) == 1

    # Changing the declared requirement resolves it again.
    declare("greeting>1")
    runner.check("berth job apply flows.py")
    assert runner.run(name) == 2


def test_task_without_a_project_is_pinned_too(cluster: Cluster, client: berth.Client, tmp_path: Path) -> None:
    job = berth.Job("inline")
    job.add("work", python={"code": "import six; open('scratch', 'w')", "requirements": ["six"]})
    run = client.run(job)
    assert not any("did not pin" in line.text or "warning" in line.text for line in client.logs(run))
    (tmp_path / "job.json").write_text(job.text)
    cluster.check(tmp_path, "berth job apply job.json", "unchanged")

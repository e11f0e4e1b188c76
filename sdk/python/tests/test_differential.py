"""Runs each job function of `differential/cases.txt` as plain Python and through Berth.

The task `see` prints what it receives, and `shell` prints the text that a field receives. Both ways must
print the same lines, unless exporting the job fails, and names a line of the case.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from cluster import other_python, write

import berth

DIRECTORY = Path(__file__).with_name("differential")
AS_OF = datetime(2025, 3, 1, 12, tzinfo=UTC)
SECRET = "xq7-Kd93hfZp"
ENVIRONMENT = {"STAGE": "prod", "PASSWORD": SECRET, "DATABASE_URL": "postgres://ann:h4Lq92mzTw@db/shop"}
"""Only the machine that applies the job has these variables."""
PRELUDE = """\
import contextlib, copy, functools, json, logging, os, random, re, textwrap, time, uuid
from dataclasses import dataclass, field, replace
from datetime import date, datetime, timedelta, timezone
from pathlib import Path
from typing import Literal, Optional

import berth

@berth.task
def see(*args, **kwargs):
    print("seen", ascii(args), ascii(kwargs), flush=True)

@berth.task
def give(value):
    return value

def shell(text):
    berth.add_task("shell", exec={"command": ["sh", "-c", 'echo "seen <$TEXT>"']}, env={"TEXT": text})
"""
NEWEST_ONLY = '# /// script\n# requires-python = ">=3.15"\n# ///\n'
FILES = {
    ".gitignore": "local_settings.py",
    "local_settings.py": f"PASSWORD = {SECRET!r}",
    "helpers.py": """\
        TABLES = ["customer_orders", "customer_returns"]
        def location(day): return f"s3://lake/{day}"
        def or_default(value): return "default" if value is None else value
        """,
    "staged.py": "import os; SCHEMA = os.getenv('STAGE', 'dev')",
    "stopwatch.py": "import time; TABLES = START = time.time()",
    "tools/__init__.py": "",
    "tools/text.py": "def shout(text): return text.upper()",
    "tools/threads.py": "import os; os.environ['THREADS'] = '1'; COUNT = 1",
    "password.txt": SECRET,
}


@dataclass
class Case:
    outcome: str
    name: str
    source: str


def read_cases() -> list[Case]:
    text = re.sub(r"^#.*\n", "", (DIRECTORY / "cases.txt").read_text(), flags=re.M)
    cases = []
    for block in re.split(r"^== ", text, flags=re.M)[1:]:
        header, _, code = block.partition("\n")
        outcome, name, parameters = re.findall(r"^(\w+) (\w+)\((.*)\)$", header)[0]
        top, _, body = code.rpartition("--\n")
        body, _, bottom = body.partition("++\n")
        job = f"@berth.job({name!r})\ndef flow({parameters}):\n{textwrap.indent(body, '    ')}"
        metadata = NEWEST_ONLY if name.startswith("py315_") else ""
        cases.append(Case(outcome, name, f"{PRELUDE}{top}{job}{bottom}{metadata}"))
    return cases


CASES = read_cases()


def cases_that(*outcomes: str) -> pytest.MarkDecorator:
    selected = [case for case in CASES if case.outcome in outcomes]
    return pytest.mark.parametrize("case", selected, ids=[case.name for case in selected])


class ExportedJob(berth.Job):
    def __init__(self, exported: Any, root: Path) -> None:
        super().__init__(exported["spec"]["name"], upload=root)
        self._document = exported["spec"]
        self._extra_files: dict[str, str] = exported["extra_files"]

    @property
    def extra_files(self) -> dict[str, str]:
        return self._extra_files


class Project:
    """One directory with a module for each case, so that all runs share an upload."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = write(directory / "project", FILES | {f"case_{c.name}.py": c.source for c in CASES})
        subprocess.run(["git", "init", "-q", self.root], check=True)
        (directory / "plain").mkdir()
        shutil.copy(DIRECTORY / "plain.py", directory / "plain/berth.py")
        (directory / "sdk").mkdir()
        (directory / "sdk/berth").symlink_to(Path(berth.__file__).parent)

    def _python(self, python: str, package: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        env = {**ENVIRONMENT, "PATH": os.environ["PATH"], "PYTHONPATH": str(self.directory / package)}
        command = [python, "-X", f"pycache_prefix={self.directory}/bytecode", *arguments]
        return subprocess.run(command, cwd=self.root, env=env, capture_output=True, text=True)

    def plain(self, case: Case) -> list[str]:
        process = self._python(sys.executable, "plain", "-c", f"import case_{case.name}")
        assert process.returncode == 0, process.stderr
        lines = seen(process.stdout.splitlines())
        assert lines, "the case shows nothing"
        return lines

    def export(self, case: Case, python: str = sys.executable) -> Any:
        """Imports a case as the CLI does. Returns its job, or else the error message."""
        write(self.directory, {"request.json": json.dumps({"file": f"case_{case.name}.py"})})
        process = self._python(python, "sdk", "-m", "berth._cli", "export", str(self.directory))
        if process.returncode:
            return process.stderr

        (reply,) = json.loads((self.directory / "reply.json").read_text()).values()
        if isinstance(reply, str):
            return reply
        return reply["jobs"][0] | {"extra_files": reply["extra_files"]}

    def run(self, job: Any, client: berth.Client) -> list[str]:
        run = client.wait(client.start(ExportedJob(job, self.root), as_of=AS_OF), check=False)
        lines = [line.text for line in client.logs(run)]
        assert run.status == "succeeded", lines or run.view.steps
        return seen(lines)


def seen(lines: list[str]) -> list[str]:
    # Tasks that pass nothing to each other run in any order.
    return sorted(line for line in lines if line.startswith("seen "))


def names_a_line(message: str, case: Case) -> bool:
    numbers = re.findall(rf'case_{case.name}\.py(?::|", line )(\d+)', message)
    return any(int(number) > PRELUDE.count("\n") for number in numbers)


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Project:
    return Project(tmp_path_factory.mktemp("differential"))


def test_cases_reach_every_outcome() -> None:
    counts = Counter(case.outcome for case in CASES)
    assert counts.keys() == {"works", "refused", "limit"}
    assert counts["works"] >= 100
    assert len({case.name for case in CASES}) == len(CASES)


@cases_that("works")
def test_tasks_receive_what_python_passes(case: Case, project: Project, client: berth.Client) -> None:
    job = project.export(case)
    assert isinstance(job, dict), job
    assert project.run(job, client) == project.plain(case)
    assert job["warnings"] == []
    assert SECRET not in json.dumps(job["spec"])


@cases_that("refused")
def test_error_names_the_line_and_an_alternative(case: Case, project: Project) -> None:
    project.plain(case)
    error = project.export(case)
    assert isinstance(error, str), "the job was accepted"
    assert names_a_line(error, case), error
    assert re.search(r"\b(pass|use|return|define|create|write|set|test|compare) ", error.splitlines()[-1]), (
        error
    )
    assert SECRET not in error


@cases_that("limit")
def test_documented_limit_still_exists(case: Case, project: Project, client: berth.Client) -> None:
    assert project.run(project.export(case), client) != project.plain(case)


@pytest.mark.parametrize(
    ("version", "case"),
    [
        pytest.param(version, case, id=f"{version}-{case.name}")
        for version in ["OLDEST", "NEWEST"]
        for case in CASES
        if case.outcome in ("works", "refused") and (version == "NEWEST" or NEWEST_ONLY not in case.source)
    ],
)
def test_other_python_records_the_same_spec(case: Case, project: Project, version: str) -> None:
    job = project.export(case, other_python(version))
    if case.outcome == "refused":
        assert isinstance(job, str) and names_a_line(job, case), job
    else:
        assert isinstance(job, dict), job
        assert (job["spec"], job["warnings"]) == (project.export(case)["spec"], [])

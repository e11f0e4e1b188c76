"""Code that would mean something else in a job function than its author expects.

A job function runs when the job is recorded, so a time, random number or environment variable that it reads
is frozen into the spec. The fixture `load(body, top, head)` writes and imports `frozen.py`, and returns its
job. Within that file, `load` is a task.

The expected line numbers follow from the file's layout: `HEAD` has lines 1 to 8, and `top` starts at line 9.
If `top` is empty, the decorator and signature in `head` are lines 10 and 11, and `body` starts at line 12.
"""

import importlib
import sys
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path

import pytest
from cluster import Cluster, write

import berth
from berth._authoring.ambient import observed
from berth._authoring.job import FunctionJob

HEAD = """\
import berth, contextlib, datetime as dt, os, random, time, uuid
from datetime import date, datetime, timedelta
from os import getenv
import settings

@berth.task
def load(*values, day=None):
    return datetime.now(), os.environ["INSIDE"]
"""
SETTINGS = """\
import os, datetime
TABLE = "orders"
def password(): return os.getenv("PASSWORD")
class Config:
    TABLE = "orders"
    host = property(lambda self: os.environ.get("HOST"))
    def stamp(self):
        return datetime.date.today()
config = Config()
"""
DATACLASS = "import dataclasses as d\n@d.dataclass\nclass C: at: object = d.field(default_factory={})"
Load = Callable[..., berth.Job]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    def load(
        body: str, top: str = "", head: str = "@berth.job\ndef flow():", is_cli: bool = True
    ) -> berth.Job:
        indented = "".join(f"    {line}\n" for line in body.split("\n"))
        write(tmp_path, {"frozen.py": f"{HEAD}{top}\n{head}\n{indented}", "settings.py": SETTINGS})
        with observed() as reads:
            job: FunctionJob = importlib.import_module("frozen").flow
        if is_cli:
            job.add_import_reads(reads)
        return job

    monkeypatch.syspath_prepend(tmp_path)
    for name in ["A", "DB_PASSWORD", "HOST", "PASSWORD"]:
        monkeypatch.setenv(name, "set")
    yield load
    for name in ["frozen", "settings"]:
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("body", "top", "place", "remedy"),
    [
        ("load(datetime.now() - timedelta(days=1))", "", "frozen.py:12", "berth.RUN_DATE"),
        ("load(dt.date.today().strftime('%Y-%m'))", "", "frozen.py:12", "berth.RUN_DATE"),
        ("load(time.strftime('%F'))", "", "frozen.py:12", "berth.RUN_DATE"),
        ("load(str(uuid.uuid4()))", "", "frozen.py:12", "a random value"),
        ("load(random.randint(1, 9))", "", "frozen.py:12", "a random value"),
        ("load(os.environ.get('DB_PASSWORD'))", "", "frozen.py:12", "secrets="),
        ("load(os.environ['PATH'])", "", "frozen.py:12", "secrets="),
        ("load(getenv('A'))", "", "frozen.py:12", "secrets="),
        ("load(BEFORE)", "TODAY = date.today(); BEFORE = TODAY - timedelta(1)", "frozen.py:9", "RUN_DATE"),
        ("load(day())", "def day(): return date.today()", "frozen.py:9", "RUN_DATE"),
        ("each.map([1])", "@berth.group\ndef each(n): load(time.time())", "frozen.py:10", "RUN_DATE"),
        (
            "own()",
            "STARTED = datetime.now()\n@berth.task\ndef own(): return STARTED",
            "frozen.py:9",
            "each task",
        ),
        ("own()", "@berth.task(env={'A': getenv('A', '')})\ndef own(): pass", "frozen.py:9", "secrets="),
        ("load(C)", "C = {}; C.update(pw=os.environ['PATH'])", "frozen.py:9", "secrets="),
        ("load(C.get('a'))", "C = {'a': []}; C['a'].append(time.time())", "frozen.py:9", "RUN_DATE"),
        ("load(C().at)", DATACLASS.format("datetime.now"), "frozen.py:14", "RUN_DATE"),
        ("load(c.at)", DATACLASS.format("lambda: time.time()") + "\nc = C()", "frozen.py:11", "RUN_DATE"),
        ("load(settings.password())", "", "settings.py:3", "secrets="),
        ("load(Config().host)", "from settings import Config", "settings.py:6", "secrets="),
        ("load(settings.config.stamp())", "", "settings.py:8", "RUN_DATE"),
    ],
)
def test_warns_of_frozen_values(load: Load, body: str, top: str, place: str, remedy: str) -> None:
    (warning,) = load(body, top).warnings
    assert warning.startswith(f"{place}: ") and remedy in warning, warning


@pytest.mark.parametrize("call", ["make(getenv('A'))", "make(used=getenv('A'))", "outer(time.time())"])
def test_warns_of_the_arguments_of_a_job_factory(load: Load, call: str) -> None:
    factory = "def make(used):\n @berth.job\n def made(): load(used)\n return made\n"
    assert len(load(f"flow = {call}", f"{factory}def outer(a): return make(a)", "if True:").warnings) == 1


def test_warns_of_a_parameter_that_cannot_be_none(load: Load) -> None:
    (warning,) = load(
        "load(n)", head="@berth.job\ndef flow(n: int | None = 5, m: int | None = None):"
    ).warnings
    assert "`n` can never be None" in warning


def test_warns_of_a_frozen_default(load: Load) -> None:
    (warning,) = load("load(day)", head="@berth.job\ndef flow(day: date = date.today()):").warnings
    assert warning.startswith("frozen.py:11: this line reads the clock")


@pytest.mark.parametrize(
    ("body", "top"),
    [
        ("load(TODAY - timedelta(days=7))", "TODAY = date.today()"),
        ("load(f'{pd.Timestamp.now() - pd.Timedelta(days=30):%Y%m%d}')", "import pandas as pd"),
        ("berth.add_task('a', env={'DAY': f'/in/{DAY}'})", "DAY = date.today()"),
    ],
)
def test_warns_of_a_recent_date_whose_clock_was_not_observed(load: Load, body: str, top: str) -> None:
    (warning,) = load(body, top, is_cli=False).warnings
    assert "frozen.py:12: every run gets the date" in warning


def test_accepts_a_recent_date_that_is_written_out(load: Load) -> None:
    assert load(f"load(dt.{repr(date.today()).removeprefix('datetime.')})").warnings == []


@pytest.mark.parametrize(
    ("body", "top"),
    [
        ("load(berth.RUN_DATE, date(2026, 1, 1), settings.TABLE, settings.Config.TABLE)", ""),
        ("load(settings.config.TABLE)", ""),
        ("@berth.task\ndef inner(): return time.time()\ninner()", ""),
        ("berth.task(plain)()", "def plain(): return time.time()"),
        ("logging.warning('at %s', datetime.strptime('2020', '%Y'))", "import logging"),
        ("load(os.getenv('ABSENT'), date(2020, 1, 2).strftime('%F'), f'{date(2020, 1, 2):%Y}')", ""),
        ("load(random.Random(1).random(), str(uuid.uuid5(uuid.NAMESPACE_DNS, 'a')))", ""),
        ("try:\n    import missing\nexcept ImportError:\n    load()", ""),
        ("with open(__file__) as file:\n    load(file.readline())", ""),
        ("helper()", "try:\n    def helper(): load()\nfinally:\n    pass"),
    ],
)
def test_accepts_ordinary_code(load: Load, body: str, top: str) -> None:
    assert load(body, top).warnings == []


@pytest.mark.parametrize(
    ("body", "top"),
    [
        ("try:\n    load() >> load()\nfinally:\n    load()", ""),
        ("try:\n    helper()\nexcept Exception:\n    pass", "def helper(): berth.add_task('a')"),
        ("with contextlib.suppress(Exception):\n    load.map([1])", ""),
        ("with own():\n    load()", "@contextlib.contextmanager\ndef own():\n try: yield\n finally: load()"),
    ],
)
def test_rejects_try_around_task_calls(load: Load, body: str, top: str) -> None:
    with pytest.raises(berth.GraphError, match=r"berth\.finally_"):
        load(body, top)


def test_cli_and_client_report_the_warnings(
    load: Load, cluster: Cluster, client: berth.Client, tmp_path: Path
) -> None:
    with pytest.warns(berth.SpecWarning, match="frozen.py:12"):
        client.validate(load("load(datetime.now())"))
    for command in ["validate", "apply --plan", "apply -o json"]:
        assert (
            "frozen.py:12: this line reads the clock"
            in cluster.run_in(tmp_path, *f"berth job {command} frozen.py".split()).stdout
        )

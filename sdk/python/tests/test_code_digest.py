"""Which edits make a function a different task for `retry(current=True)`.

A task's definition includes a digest of the code and the globals that its function can reach. Each case
replaces one text in the sample project, and lists the tasks whose definitions must change. The numbers in the
project are markers: each occurs once, behind a different kind of reference.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster

import berth

FLOW = """\
import os
import time
from contextlib import nullcontext
from math import floor as rounded

import berth
import rates.tax
from rates import fee

STARTED = time.time()
BASE = {"net": 100}
BASE["extra"] = 200
os.environ["COLOR"] = "red"
os.custom = "read"
rates.tax.PATCHED = "patched"

IS_LIVE = True
if IS_LIVE:
    MODE = 1; MODE = 2
else:
    MODE = 3
with nullcontext("a.json") as file:
    SETTINGS = file
with nullcontext("unread.json") as file:
    OTHER = file

def scaled(function):
    def wrapper():
        return function() * 300
    return wrapper

class Cart:
    def size(self):
        return 400

def helper(depth):
    return helper(depth - 1) if depth else Cart().size() + BASE["net"]

@berth.task(timeout="1h")
def price(discount=500):
    from rates.late import LATE
    print(MODE, SETTINGS, os.custom)
    total = 2 + 10
    return {"sum": rounded(total + helper(1) + rates.tax.vat() + fee() + LATE - discount), "at": STARTED}

@berth.task
def total(amount):
    return math.sqrt(amount)

@berth.job
def bill():
    copies = 600

    @berth.task("letter")
    @scaled
    def letter():
        return copies + 700

    letter()
    priced = price()
    with berth.if_(priced["sum"] > 0):
        total(priced["sum"])
"""
FILES = {
    "flow.py": FLOW,
    "rates/__init__.py": "from .tax import *\n",
    "rates/tax.py": "RATE = 19\nUNUSED = 1\ndef vat(): return RATE\ndef fee(): return 800\n",
    "rates/late.py": "LATE = 900\n",
}


def write(root: Path, *edits: tuple[str, str]) -> None:
    (root / "rates").mkdir(exist_ok=True)
    for name, text in FILES.items():
        for old, new in edits:
            text = text.replace(old, new)
        (root / name).write_text(text)


def definitions(root: Path, *edits: tuple[str, str]) -> dict[str, Any]:
    write(root, *edits)
    text = subprocess.check_output([sys.executable, "-c", "import flow; print(flow.bill.text)"], cwd=root)
    return {task["name"]: (task["files"], task.get("if")) for task in json.loads(text)["tasks"]}


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return definitions(tmp_path_factory.mktemp("original"))


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        # Only `total` uses the name `math`.
        ("import time", "import math\nimport time", ["total"]),
        ("math.sqrt", "abs", ["total"]),
        ("2 + 10", "2 * 10", ["price"]),
        ("floor as", "ceil as", ["price"]),
        # A global, its mutation, a method, a default argument, and three forms of import.
        *((number, "1", ["price"]) for number in ("100", "200", "400", "500", "19", "800", "900")),
        # A decorator, a captured variable, and the body of a nested task.
        *((number, "1", ["letter"]) for number in ("300", "600", "700")),
        # Formatting, annotations, docstrings and task options are not part of the code.
        ("2 + 10", "(\n2+10  # A comment.\n)", []),
        ("(discount=500):", "(discount: int = 500) -> dict:\n    'A docstring.'", []),
        ('"1h"', '"2h"', []),
        # Top-level statements matter only if they decide a value that the task reads.
        ("IS_LIVE = True", "IS_LIVE = False", ["price"]),
        ("MODE = 1; MODE = 2", "MODE = 2; MODE = 1", ["price"]),
        *((text, '"new"', ["price"]) for text in ('"a.json"', '"read"', '"patched"')),
        *((text, '"new"', []) for text in ('"unread.json"', '"red"')),
        # This integer exceeds Python's limit of 4,300 digits for conversion to decimal.
        pytest.param("400", "0x" + "f" * 5000, ["price"], id="huge"),
        ("@berth.job", "@berth.job(preload=['json'], defaults={'retry': {'on': [OSError]}})", []),
        ("UNUSED = 1", "UNUSED = 2", []),
    ],
)
def test_edit_changes_only_the_tasks_that_reach_it(
    original: dict[str, Any], tmp_path: Path, old: str, new: str, changed: list[str]
) -> None:
    assert any(old in text for text in FILES.values())
    edited = definitions(tmp_path, (old, new))
    assert [name for name in original if edited[name] != original[name]] == changed


def test_retry_rejects_an_edited_function_and_names_what_it_keeps(
    cluster: Cluster, client: berth.Client, tmp_path: Path
) -> None:
    write(tmp_path)

    # `letter` and `price` succeed. `total` fails, because `math` is not imported.
    cluster.check(tmp_path, "berth job run flow.py --wait", succeeds=False)
    run = next(client.runs("bill"))
    fix = ("import time", "import math\nimport time")

    # A fix that also edits `price` is rejected, because the retry would keep the old result of `price`.
    write(tmp_path, fix, ("2 + 10", "2 * 100"))
    cluster.check(tmp_path, "berth job apply flow.py")
    assert "--from price" in cluster.check(tmp_path, "berth run retry bill --current", succeeds=False)

    # The import alone changes only the failed task.
    write(tmp_path, fix)
    cluster.check(tmp_path, "berth job apply flow.py")
    with pytest.warns(UserWarning, match="kept the results of `letter`, `price`, although"):
        client.retry(run, current=True)
    client.wait(run)
    assert "kept the results of `letter`, `price`" in cluster.check(tmp_path, "berth run show bill")

"""Which edits make a function a different task for `retry(current=True)`.

A task's definition includes its function's own source and what it captures. Each case replaces one
text in the sample project, and lists the tasks whose definitions must change. The numbers in the project are
markers: each occurs once, behind a different kind of reference.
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
import time

import berth
import rates.tax

STARTED = time.time()
BASE = {"net": 100}

def scaled(function):
    def wrapper():
        return function() * 300
    return wrapper

class Cart:
    def size(self):
        return 400

def make(amount):
    @berth.task
    def fee():
        return amount
    fee.__wrapped__.__qualname__ = "fee"
    return fee

fee = make(800)

@berth.task(timeout="1h")
def price(discount=500):
    total: float = 2 + 10
    return {"sum": total + Cart().size() + BASE["net"] + rates.tax.vat() - discount, "at": STARTED}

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
    berth.task("stamp")(lambda: 900)()
    fee()
    priced = price()
    with berth.if_(priced["sum"] > 0):
        total(priced["sum"])
"""
FILES = {"flow.py": FLOW, "rates/__init__.py": "", "rates/tax.py": "def vat(): return 19\n"}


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
        ("math.sqrt", "abs", ["total"]),
        ("2 + 10", "2 * 10", ["price"]),
        ("500", "1", ["price"]),
        # Inside a body, an annotation can be behavior, as in a model.
        ("total: float", "total: int", ["price"]),
        # This integer exceeds Python's limit of 4,300 digits for conversion to decimal.
        pytest.param("2 + 10", "0x" + "f" * 5000, ["price"], id="huge"),
        # A wrapper, a captured variable, and the body of a nested task.
        *((number, "1", ["letter"]) for number in ("300", "600", "700")),
        ("800", "1", ["fee"]),
        ("900", "1", ["stamp"]),
        # What a function reaches through a global name causes only a warning.
        *((number, "1", []) for number in ("100", "400", "19")),
        ("import time", "import math\nimport time\nother = lambda: 1", []),
        # Formatting, annotations, docstrings and task options are not part of the code.
        ("2 + 10", "(\n2+10  # A comment.\n)", []),
        ("(discount=500):", "(discount: int = 500) -> dict:\n    'A docstring.'", []),
        ('"1h"', '"2h"', []),
        ("@berth.job", "@berth.job(preload=['json'], defaults={'retry': {'on': [OSError]}})", []),
    ],
)
def test_edit_changes_only_the_task_that_contains_it(
    original: dict[str, Any], tmp_path: Path, old: str, new: str, changed: list[str]
) -> None:
    assert any(old in text for text in FILES.values())
    edited = definitions(tmp_path, (old, new))
    assert [name for name in original if edited[name] != original[name]] == changed


def test_retry_rejects_an_edited_function_and_names_what_it_keeps(
    cluster: Cluster, client: berth.Client, tmp_path: Path
) -> None:
    write(tmp_path)

    # Only `total` fails, because `math` is not imported.
    cluster.check(tmp_path, "berth job run flow.py --wait", succeeds=False)
    run = next(client.runs("bill"))
    fix = ("import time", "import math\nimport time")

    # No file has changed yet.
    assert "warning" not in cluster.check(tmp_path, "berth run retry bill --current")
    client.wait(run, check=False)

    # A fix that also edits a task, or what it captures, is rejected: the retry would keep the old result.
    for edit, task in [(("2 + 10", "2 * 100"), "price"), (("800", "20"), "fee")]:
        write(tmp_path, fix, edit)
        cluster.check(tmp_path, "berth job apply flow.py")
        cluster.check(tmp_path, "berth run retry bill --current", f"--from {task}", succeeds=False)

    # The user decides whether an edited helper matters.
    write(tmp_path, ("19", "20"))
    cluster.check(tmp_path, "berth job apply flow.py")
    with pytest.warns(UserWarning) as warnings:
        client.retry(run, current=True)
    kept, files = (str(warning.message) for warning in warnings)
    assert "kept the results of `letter`, `stamp`, `fee`, `price`, although" in kept
    assert files == "changed since version 1: `rates/tax.py`"
    client.wait(run, check=False)

    # The results are still those of version 1.
    write(tmp_path, fix, ("19", "20"))
    cluster.check(tmp_path, "berth job apply flow.py")
    cluster.check(tmp_path, "berth run retry bill --current", ": `flow.py`; some kept results are even older")
    client.wait(run)
    assert "kept the results of `letter`, `stamp`" in cluster.check(tmp_path, "berth run show bill")

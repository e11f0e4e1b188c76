"""Function tasks that are forked from a preloader.

A preloader imports libraries once, and forks each task. The job below detects that by comparing its tasks:
forks of one process have the same `hash("seed")` and `id(numpy)`, but must still draw different random
numbers. A slot ends if the next task takes seconds to arrive, so not all tasks need to share a preloader.
"""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from cluster import write

from berth._authoring.preload import leading_libraries
from berth._runtime import _suggest_preload

FLOWS = """
import concurrent.futures, multiprocessing, os, random, subprocess, sys
import berth
import numpy.random

@berth.task
def draw(earlier=()):
    assert berth.params["day"] == "monday"
    return [*earlier, ((hash("seed"), id(numpy)), random.random(), numpy.random.rand())]

def square(number):
    return number * number

@berth.task
def compare(earlier):
    for method in multiprocessing.get_all_start_methods():
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
            assert list(pool.map(square, [3])) == [9]
        with multiprocessing.get_context(method).Pool(1) as pool:
            assert pool.apply(draw)
    subprocess.run([sys.executable, "-c", "import flows"], check=True)
    draws = draw.__wrapped__(earlier)
    processes, plain_numbers, numpy_numbers = map(set, zip(*draws))
    assert (len(processes) < len(draws)) == IS_FORKED, draws
    assert len(plain_numbers) == len(numpy_numbers) == len(draws), draws

@berth.job(requirements=["numpy"], OPTIONS)
def forked(day: str = "monday"):
    # The first task downloads NumPy, which ends its slot.
    compare(draw(draw(draw(draw(draw())))))
"""


def run(directory: Path, options: str, is_forked: bool) -> subprocess.CompletedProcess[str]:
    flows = FLOWS.replace("OPTIONS", options).replace("IS_FORKED", str(is_forked))
    write(directory, {"flows.py": flows, "own.py": ""})
    command = [os.path.join(os.environ["BERTH_TEST_PROGRAMS"], "berth"), "dev", "--run", "flows.py"]

    # Loading the file needs this environment's NumPy.
    env = {**os.environ, "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])}
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=300)


needs_sandbox = pytest.mark.skipif(os.geteuid() != 0, reason="not every host has rootless sandboxes")


@needs_sandbox
@pytest.mark.parametrize(("options", "is_forked"), [("", True), ("preload=[]", False)])
def test_functions_share_an_import_but_no_random_numbers(
    tmp_path: Path, options: str, is_forked: bool
) -> None:
    result = run(tmp_path, options, is_forked)
    assert result.returncode == 0, result


@needs_sandbox
def test_modules_of_the_project_are_rejected(tmp_path: Path) -> None:
    result = run(tmp_path, "preload=['own']", True)
    assert "`own` is part of the project" in result.stdout + result.stderr


@pytest.mark.parametrize(
    # The source of `etl/__init__.py`, that of `etl/flows.py`, and the libraries to preload.
    ("package", "module", "expected"),
    [
        ("", "'Text.'\nimport os, berth\nimport pandas as pd\nfrom numpy import e", ["numpy", "pandas"]),
        ("", "import os\nos.environ['OMP_NUM_THREADS'] = '1'\nimport numpy", []),
        ("", "lazy import numpy\nimport pandas", ["pandas"]),
        ("", "import pyarrow.parquet, settings, numpy", ["pyarrow"]),
        ("", "from . import settings\nimport numpy", []),
        ("import settings", "import numpy", []),
    ],
)
def test_libraries_are_preloaded_only_if_nothing_runs_before_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, package: str, module: str, expected: list[str]
) -> None:
    write(tmp_path, {"etl/__init__.py": package, "etl/flows.py": module})
    monkeypatch.setitem(sys.modules, "etl.flows", SimpleNamespace(__file__=str(tmp_path / "etl/flows.py")))
    assert leading_libraries("etl.flows") == expected


def test_hint_names_the_largest_installed_package(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, root in [("small", "venv"), ("large", "venv"), ("own", "files")]:
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(__file__=f"/berth/{root}/{name}/__init__.py"))

    # The arguments are the imported modules and the seconds that they took. `own` has the most modules in the
    # second call, but belongs to the project, which cannot be preloaded.
    _suggest_preload({"own"}, 1)
    assert not capsys.readouterr().err
    _suggest_preload({"small", "large", "large.a", "own", "own.a", "own.b"}, 1)
    assert 'preload=["large"]' in capsys.readouterr().err

"""Function tasks that are forked from a preloader, which needs an agent that runs as root."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from cluster import write

from berth._runtime import _suggest_preload

FLOWS = """
import berth, library, random

@berth.task
def draw():
    assert library.params["day"] == "monday"
    return library.IMPORT, random.random()

@berth.task
def compare(earlier):
    assert earlier[0] == library.IMPORT and earlier[1] != random.random()

@berth.job(preload=["library", "random"])
def forked(day: str = "monday"):
    compare(draw())
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="a warm sandbox requires root")
def test_functions_of_a_run_share_one_import() -> None:
    library = "import os\nfrom berth import params\nIMPORT = os.urandom(8).hex()"
    program = Path(os.environ["BERTH_TEST_PROGRAMS"], "berth")
    # `berth dev` mounts the job's directory, and a warm sandbox cannot have a mount under /tmp.
    with tempfile.TemporaryDirectory(dir="/run") as directory:
        write(Path(directory), {"flows.py": FLOWS, "library.py": library})
        subprocess.run([program, "dev", "--run", "flows.py"], cwd=directory, check=True, timeout=120)


def test_hint_names_the_largest_installed_package(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, root in [("small", "venv"), ("large", "venv"), ("own", "files")]:
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(__file__=f"/berth/{root}/{name}/__init__.py"))
    _suggest_preload({"own"}, 1)
    assert not capsys.readouterr().err
    _suggest_preload({"small", "large", "large.a", "own", "own.a", "own.b"}, 1)
    assert 'preload=["large"]' in capsys.readouterr().err

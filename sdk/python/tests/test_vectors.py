"""Runs the cases in `sdk/tests/vectors`, as the Rust tests do, for the rules that exist in both languages."""

import subprocess
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from berth._selection import DataSelection, Selection

VECTORS = Path(__file__).parents[2] / "tests/vectors"


def cases(name: str) -> list[Any]:
    table = tomllib.loads((VECTORS / f"{name}.toml").read_text("utf-8"))
    return [pytest.param(case, id=key) for key, case in table.items()]


def join(paths: Iterable[Path]) -> str:
    return " ".join(sorted(map(str, paths)))


@pytest.mark.parametrize("case", cases("selection"))
def test_selection(case: dict[str, str], tmp_path: Path) -> None:
    subprocess.run(["sh", "-ec", f"mkdir p; {case['script']}"], cwd=tmp_path, check=True)

    project = Selection(tmp_path / "p")
    assert join(project) == case["files"]
    assert join(project.left_out) == case["left_out"]
    if "data" in case:
        data = DataSelection(tmp_path / "p")
        assert join(data) == case["data"]
        assert join(data.left_out) == case["data_left_out"]
    assert not (tmp_path / "ran").exists()


def test_selection_does_not_run_a_git_among_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / ".git").mkdir()
    (tmp_path / "git").write_text("#!/bin/sh\n: > ran\n")
    (tmp_path / "git").chmod(0o755)
    monkeypatch.setenv("PATH", ".", prepend=":")
    assert join(Selection(tmp_path)) == "git"

"""Runs the cases in `sdk/tests/vectors`, as the Rust tests do, for the rules that exist in both languages."""

import subprocess
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

import berth
from berth._config import resolve
from berth._selection import DataSelection, Selection
from berth._wire import encode_amounts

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


@pytest.mark.parametrize("case", cases("quantities"))
def test_quantities(case: dict[str, Any], request: pytest.FixtureRequest) -> None:
    resource = request.node.callspec.id
    for text, amount in case["valid"].items():
        assert encode_amounts({resource: text}) == {resource: amount}
    for text in case["invalid"]:
        with pytest.raises(berth.Invalid):
            encode_amounts({resource: text})


def test_number_means_what_its_text_means() -> None:
    assert encode_amounts({"cpu": 2, "gpu": 0.1}) == {"cpu": 2000, "gpu": 100}
    with pytest.raises(berth.Invalid, match="with a unit"):
        encode_amounts({"memory": 2048})


@pytest.mark.parametrize("case", cases("config"))
def test_config(case: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "berth").mkdir()
    (tmp_path / "berth/contexts.toml").write_bytes(case["file"].encode())
    for name, value in {"XDG_CONFIG_HOME": str(tmp_path), **case.get("env", {})}.items():
        monkeypatch.setenv(name, value)

    if "error" in case:
        with pytest.raises(berth.ConfigError, match=case["error"]):
            resolve(None, None, None)
    else:
        config = resolve(None, None, None)
        assert (config.servers, config.token) == (case["servers"], case.get("token"))

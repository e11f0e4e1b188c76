"""Exceptions, results and conditions are described in their author's terms."""

import json
import socket
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import berth
from berth._runtime.failure import report
from berth._runtime.preview import preview_lines


def preview(value: object) -> Any:
    (line,) = preview_lines(value, 1)  # The result of a single task, not of an array.
    return json.loads(line.removeprefix("berth-preview="))


@pytest.mark.parametrize("table", [pd.DataFrame, pl.DataFrame, pa.table])
def test_preview_of_a_table_has_its_shape_and_first_rows(table: Any) -> None:
    found = preview(table({"id": list(range(500)), "code": ["CHF"] * 500}))
    assert (found["shape"], found["columns"]) == ([500, 2], ["id", "code"])
    assert found["rows"] == [[str(number), "CHF"] for number in range(10)]  # At most 10 rows are shown.


def test_preview_keeps_a_meaningful_index() -> None:
    assert preview(pd.Series({"CHF": 1.5}))["rows"] == [["CHF", "1.5"]]


def test_previews_are_bounded() -> None:
    text = "🙂\n" * 1000
    for value in [
        text,
        text.encode(),
        [[text] * 50] * 50,
        np.zeros((3,) * 9),
        pd.DataFrame([[text] * 50] * 20),
    ]:
        for count, limit in [(1, 4096), (16_384, 256)]:  # An array's tasks share 4 MiB, up to 4 KiB each.
            (line,) = preview_lines(value, count)
            assert len(line.partition("=")[2].encode()) <= limit and "\n" not in line
    assert preview_lines(text, 1_000_000) == []  # 4 bytes per task is below the minimum of 128.


def test_preview_does_not_call_repr() -> None:
    class Session:
        def __repr__(self) -> str:
            return "password"

    assert preview([Session()])["text"] == "[<Session>]"


@pytest.mark.parametrize(
    ("error", "note"),
    [
        (KeyError("CHF"), "KeyError: 'CHF'"),
        (AssertionError(), "AssertionError"),
        (ValueError("a long secret " * 900), "ValueError: ... (see the log)"),
        (ValueError("bad key\n" + "a long secret " * 900), "ValueError: bad key ... (see the log)"),
        (SystemExit("no input file"), "no input file"),
        (berth.Skip("no new files"), "no new files"),
    ],
)
def test_exception_becomes_the_progress_note(
    error: BaseException, note: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BERTH_SOCK", "sock")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind("sock")
        report(error, str(tmp_path))
        assert json.loads(receiver.recv(8192, socket.MSG_DONTWAIT)) == {"note": note}


@berth.task
def count() -> int:
    return 1


def test_conditions_keep_their_source() -> None:
    @berth.job
    def refresh(full: bool = False) -> None:
        rows = count()
        with berth.if_(full | (rows > 1000)):
            count()
        with berth.else_():
            count.options(if_=rows != 0)()
        count.options(if_="params.full")()

    written = [task["if"].split(" // python: ")[-1] for task in json.loads(refresh.text)["tasks"][1:]]
    assert written == ["full | (rows > 1000)", "(not (full | (rows > 1000))) and (rows != 0)", "params.full"]

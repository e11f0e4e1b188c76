"""Every value either arrives unchanged or is rejected.

`passed(value, directory)` encodes and decodes a value, as happens between two tasks.
"""

import importlib
import subprocess
import sys
import threading
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from http import HTTPStatus
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pydantic
import pytest

from berth._values import CodecError, Decoder, Encoder, archive, to_line
from berth._values.frames import to_file


@dataclass(slots=True)
class Doubled:
    value: int

    def __post_init__(self) -> None:
        # A decoder that called the constructor would double the value again.
        self.value *= 2


class Point(NamedTuple):
    x: int


class Model(pydantic.BaseModel):
    day: date


class Event(pydantic.BaseModel):
    at: datetime
    daily: time


class Seasonal(tzinfo):
    """A zone that has no name in the IANA database."""

    def utcoffset(self, value: datetime | None) -> timedelta:
        return timedelta(hours=2 if value and value.month == 7 else 1)

    def dst(self, value: datetime | None) -> None:
        return None

    def tzname(self, value: datetime | None) -> str:
        return "SEA"


class Text(str):
    pass


def passed(value: object, directory: Path) -> Any:
    line = to_line((encoder := Encoder()).encode(value))
    assert line.splitlines() == [line] and not line.startswith("blob:")
    archive.write(path := str(directory / "value"), line, encoder.attachments)
    return archive.read(path)


# These days span the start of daylight saving time.
TIMES = pd.date_range("2026-03-28", periods=3, tz="Europe/Berlin", name="at")
FRAME = pd.DataFrame(
    {
        "int": np.array([1, 2, 3], "uint8"),
        "nullable": pd.array([1, None, 3], "Int64"),
        "float": [0.1, np.nan, np.inf],
        "complex": [1j, 2, 3],
        "text": ["a", None, "ü"],
        "string": pd.array(["a", None, "c"], "string[python]"),
        "object": pd.Series(["a", "b", "c"], dtype=object),
        "arrow": pd.array(["a", None, "c"], pd.ArrowDtype(pa.string())),
        "mixed": [1, "1", Decimal("1.0")],
        "nested": [[1], {"a": (1,)}, None],
        "date": TIMES.date,
        "time": TIMES,
        "seconds": TIMES.tz_convert("UTC").as_unit("s"),
        "duration": TIMES - TIMES[0],
        "month": pd.period_range("2026-01", periods=3, freq="M"),
        "bins": pd.cut([1, 5, 9], 2),
        7: pd.Categorical([3, None, 1], [3, 2, 1], ordered=True),
    }
)


@pytest.mark.parametrize(
    "value",
    [
        # Strings that could be mistaken for JSON, for a blob reference or for several lines.
        *("", "de", "a b ", "true", "NaN", "1", "blob:00", "a\nb", "a\u2028b", "\ud800\0", None, True),
        [10**30, -0.0, float("nan"), float("-inf"), 1j, Decimal("1.10"), b"\xff", bytes(5000)],
        [{"$date": "x"}, {1: (2,), (3,): {4}}, OrderedDict(a=1), Counter("aab"), range(3), frozenset()],
        [frozendict(a=(1,), b=frozendict({2: None}))],  # noqa: F821
        [date.max, time(1, tzinfo=UTC), timedelta(-1, 2, 3), datetime.min, UUID(int=1), Path("/a")],
        # This local time occurs twice, and `fold=1` selects the second.
        datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
        [Doubled(1), Point(1), HTTPStatus.OK, Model(day=date.min)],
        [np.float32(0.1), np.int64(1), np.uint8(1), np.True_, np.datetime64("2026-01"), np.array(1)],
        [np.eye(40, dtype="float32"), np.array([[1], "a"], object), np.zeros(2, [("a", "i2")])],
        [pd.NA, pd.NaT, TIMES, TIMES[0], pd.Timedelta(1), FRAME["month"][0], FRAME["text"].unique()],
        [FRAME["nested"], FRAME["int"].value_counts(), pd.Series([1])],
        [pl.DataFrame({"a": [[1]], "b": [date.min]}), pl.Series("a", [1]), pa.table({"a": [1]})],
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_is_unchanged(value: object, tmp_path: Path) -> None:
    assert repr(passed(value, tmp_path)) == repr(value)


@pytest.mark.parametrize("offset", ["Z", "+05:30", "-08:00"])
def test_parsed_time_keeps_its_instant_and_offset(offset: str, tmp_path: Path) -> None:
    event = Event.model_validate({"at": f"2023-01-01T12:00:00{offset}", "daily": f"06:00:00{offset}"})
    assert passed(event, tmp_path).model_dump_json() == event.model_dump_json()
    assert passed(pd.Timestamp(event.at), tmp_path).isoformat() == event.at.isoformat()


@pytest.mark.parametrize("load", [importlib.import_module("dateutil.tz").gettz, type("Sub", (ZoneInfo,), {})])
def test_named_zone_of_another_library_keeps_its_rules(load: Any, tmp_path: Path) -> None:
    value = datetime(2027, 3, 1, 9, tzinfo=load("Europe/Berlin"))
    assert (passed(value, tmp_path) + timedelta(days=60)).isoformat() == "2027-04-30T09:00:00+02:00"


def test_zone_of_pytz_is_unchanged(tmp_path: Path) -> None:
    berlin = importlib.import_module("pytz").timezone("Europe/Berlin")
    winter = passed(berlin.localize(datetime(2026, 1, 1)), tmp_path)
    assert datetime(2026, 7, 1, 10, tzinfo=UTC).astimezone(winter.tzinfo).hour == 12

    # This local time occurs twice.
    times = [berlin.localize(datetime(2026, 10, 25, 2, 30), is_dst) for is_dst in (False, True)]
    assert repr(passed([berlin, *times], tmp_path)) == repr([berlin, *times])


@pytest.mark.parametrize("zone", [Seasonal(), importlib.import_module("dateutil.tz").tzstr("EST5EDT")])
def test_zone_whose_rules_would_be_lost_is_refused(zone: tzinfo, tmp_path: Path) -> None:
    with pytest.raises(CodecError, match="astimezone"):
        passed(datetime(2026, 1, 1, tzinfo=zone), tmp_path)


@pytest.mark.parametrize(
    "frame",
    [
        *(FRAME, FRAME[:0], FRAME[[]], FRAME[["int", "int"]], FRAME.iloc[[2, 0, 0]], pd.DataFrame()),
        FRAME.set_index(TIMES),
        FRAME.groupby(["date", "text"]).agg({"int": ["min", "max"]}),
        pd.DataFrame(np.random.default_rng(1).random((10_000, 3))),
    ],
)
def test_frame_is_unchanged(frame: Any, tmp_path: Path) -> None:
    restored = passed({"frames": [frame]}, tmp_path)["frames"][0]
    pd.testing.assert_frame_equal(
        restored, frame, check_exact=True, check_index_type=True, check_column_type=True
    )
    assert repr(restored.to_numpy().tolist()) == repr(frame.to_numpy().tolist())
    # The frame must be writable, which it would not be if it still used Arrow's read-only buffers.
    restored.iloc[:1] = restored.iloc[:1].copy()


@pytest.mark.parametrize(
    "value",
    [
        Text(),
        defaultdict(list),
        iter([]),
        np.ma.array([1]),
        pd.Series([object()]),
        pd.Series([1], dtype="Sparse"),
    ],
)
def test_rejects_what_it_would_change(value: object) -> None:
    with pytest.raises(CodecError):
        Encoder().encode([value])


@pytest.mark.parametrize("name", [["os", "system"], ["subprocess", "Popen"], ["this", "s"]])
def test_decoding_runs_no_code_that_a_result_names(
    name: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(CodecError):
        Decoder().decode({"$enum": [*name, "id"]})

    # Importing the module `this` would have printed the Zen of Python.
    assert capfd.readouterr().out == ""


def test_file_has_row_labels_but_no_row_numbers() -> None:
    frame = pd.DataFrame({"a": [1, 2, 0, 3], "b": 1})
    for value in (frame[frame.a > 0], frame.set_index("a")):
        assert sorted(pl.read_parquet(BytesIO(to_file(value))).columns) == ["a", "b"]


def test_no_thread_of_arrow_calls_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such a thread aborts the process if the task's interpreter is exiting by then."""
    readers: set[int] = set()

    class Watched(BytesIO):
        def read(self, size: int | None = -1, /) -> bytes:
            readers.add(threading.get_ident())
            return super().read(size)

    monkeypatch.setattr("berth._values.frames.BytesIO", Watched)

    passed(pd.DataFrame({"a": [1, 2]}), tmp_path)

    assert readers == {threading.get_ident()}


@pytest.mark.parametrize("change", ["pass", "del _json.make_scanner", "_json.make_encoder = lambda: None"])
def test_lines_do_not_depend_on_the_private_functions_of_json(change: str) -> None:
    code = f"""
import _json, json
{change}
from berth._values import from_line, to_line
tree = {{"a": [1, 2.5, None, "\\xe9"]}}
assert from_line(to_line(tree)) == tree
print(to_line(tree))
"""
    assert subprocess.check_output([sys.executable, "-c", code]) == b'{"a":[1,2.5,null,"\\u00e9"]}\n'

"""One result of each type that needs a package. As a script, it stores them in a directory."""

# This imports the SDK of the release that is recorded.
# mypy: ignore-errors

import sys

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
from pydantic import BaseModel


class Order(BaseModel):
    total: int


FRAMES: dict[str, object] = {
    "model": Order(total=3),
    "numpy.number": np.int64(7),
    "numpy.scalar": np.datetime64("2026-01-31"),
    "numpy.array": np.arange(6).reshape(2, 3),
    "numpy.objects": np.array([1, "a"], dtype=object),
    "pandas.frame": pd.DataFrame({"n": [1, 2], "name": ["a", None], "list": [[1], []]}),
    "pandas.series": pd.Series([1.5], index=["x"], name="price"),
    "pandas.index": pd.date_range("2026-01-01", periods=2),
    "pandas.range": pd.RangeIndex(3),
    "pandas.levels": pd.MultiIndex.from_tuples([("a", 1), ("b", 2)]),
    "pandas.categorical": pd.Categorical(["a"], categories=["b", "a"], ordered=True),
    "pandas.array": pd.array([1, None], dtype="Int64"),
    "pandas.missing": pd.NaT,
    "pandas.timestamp": pd.Timestamp("2026-01-31 06:00", tz="Europe/Berlin"),
    "pandas.timedelta": pd.Timedelta(seconds=90),
    "pandas.period": pd.Period("2026-01"),
    "pandas.interval": pd.Interval(1, 2),
    "polars.frame": pl.DataFrame({"n": [1, 2]}),
    "polars.series": pl.Series("n", [1, None]),
    "arrow.table": pa.table({"n": [1, 2]}),
}

if __name__ == "__main__":
    import frames

    from berth._values import Encoder, archive, to_line

    for name, value in frames.FRAMES.items():
        encoder = Encoder()
        line = to_line(encoder.encode(value))
        archive.write(f"{sys.argv[1]}/{name}.zip", line, encoder.attachments)

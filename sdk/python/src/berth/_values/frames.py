"""NumPy arrays in the NPY format, pandas and Polars frames as Parquet, and Arrow tables as Arrow IPC.

Parquet alone would change a pandas frame: lists become arrays, labels become strings, and most categoricals
lose their categories. So only the columns that it preserves go into it, and the rest are stored beside it.

To pass a value between tasks, `split` breaks it into a tag and simpler parts, which the caller encodes
recursively. `JOINS[tag](*parts)` rebuilds it. For example, `RangeIndex(3)` becomes
`("pandas.range", [0, 3, 1, None])`. A library is imported only when one of its values occurs.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from importlib import import_module
from io import BytesIO
from typing import Any

from . import CodecError, is_searched


def split(value: Any) -> tuple[str, list[Any]] | None:
    """Returns a tag and the arguments of its function in `JOINS`, or `None` for other types."""
    library = type(value).__module__.partition(".")[0]
    return _SPLITS[library](_library(library), value) if library in _SPLITS else None


def to_file(value: Any) -> bytes:
    """Returns a value as the content of a file that other programs read."""
    if isinstance(value, (str, bytes)):
        return value.encode() if isinstance(value, str) else value
    if hasattr(value, "to_parquet") and value.index.names == [None] and value.index.dtype.kind in "iu":
        # After filtering or sorting, pandas would store the row numbers as a column.
        value = value.reset_index(drop=True)

    if hasattr(value, "to_parquet"):
        return _written(lambda file: value.to_parquet(file, **_compression(None)))
    if hasattr(value, "write_parquet"):
        return _written(lambda file: value.write_parquet(file, **_compression("uncompressed")))
    raise CodecError(f"a file requires a DataFrame, str or bytes, not {type(value).__name__}")


def _compression(none: str | None) -> dict[str, Any]:
    """Returns the options that turn off compression in a job with secrets, so that leaks can be detected.

    `none` is the library's value for "no compression".
    """
    return {"compression": none} if is_searched() else {}


def _library(name: str) -> Any:
    try:
        return import_module(name)
    except ModuleNotFoundError:
        raise CodecError(f"it requires {name}; add `{name}` to the project's dependencies") from None


def _written(write: Callable[[BytesIO], object]) -> bytes:
    buffer = BytesIO()
    write(buffer)
    return buffer.getvalue()


def _split_numpy(np: Any, value: Any) -> tuple[str, list[Any]] | None:
    if type(value) in (np.bool_, np.int32, np.int64, np.float32, np.float64, np.str_):
        return "numpy.number", [value.dtype.str, value.item()]
    if type(value) is not np.ndarray and not isinstance(value, np.generic):
        return None

    if value.dtype == object:
        return "numpy.objects", [list(value.flat), list(value.shape)]
    parts: list[Any] = [_written(lambda file: np.save(file, value, allow_pickle=False))]
    # NPY has strings in UTF-32, so a search for secrets needs a copy of them.
    if is_searched() and re.search(r"[<>]U\d", str(value.dtype.descr)):
        parts.append(str(value.tolist()))
    return "numpy.array" if type(value) is np.ndarray else "numpy.scalar", parts


def _array(content: bytes, _text: str = "") -> Any:
    return _library("numpy").load(BytesIO(content), allow_pickle=False)


def _objects(items: list[Any], shape: list[int]) -> Any:
    return _library("numpy").fromiter(items, object, len(items)).reshape(shape)


def _split_pandas(pd: Any, value: Any) -> tuple[str, list[Any]] | None:
    kind = type(value)
    if kind is pd.DataFrame:
        columns = _split_columns(pd, [column for _, column in value.items()])
        return "pandas.frame", [columns, value.index, value.columns, value.attrs]
    if kind is pd.Series:
        return "pandas.series", [_split_columns(pd, [value]), value.index, value.name, value.attrs]

    if kind is pd.RangeIndex:
        return "pandas.range", [value.start, value.stop, value.step, value.name]
    if kind is pd.MultiIndex:
        return "pandas.levels", [list(value.levels), list(value.codes), list(value.names)]
    if isinstance(value, pd.Index):
        freq = value.freqstr if kind in (pd.DatetimeIndex, pd.TimedeltaIndex) else None
        if freq and value.freq != freq:
            raise CodecError(f"the index has the custom frequency {value.freq}; set its `freq` to None")
        return "pandas.index", [pd.Series(value, dtype=value.dtype), freq]

    if kind is pd.Categorical:
        return "pandas.categorical", [value.codes, value.categories, value.ordered]
    if isinstance(value, pd.api.extensions.ExtensionArray):
        return "pandas.array", [pd.Series(value)]

    if value is pd.NA or value is pd.NaT:
        return "pandas.missing", [value is pd.NaT]
    if kind is pd.Timestamp:
        from .tagged import supported_zone

        # pandas 2 uses pytz, whose zones have a name unless they are fixed offsets.
        return "pandas.timestamp", [value.asm8, getattr(value.tz, "zone", None) or supported_zone(value)]
    if kind is pd.Timedelta:
        return "pandas.timedelta", [value.asm8]
    if kind is pd.Period:
        return "pandas.period", [value.ordinal, value.freqstr]
    if kind is pd.Interval:
        return "pandas.interval", [value.left, value.right, value.closed]
    return None


def _split_columns(pd: Any, columns: list[Any]) -> list[Any]:
    """Returns a Parquet file and an entry for each column, which are the arguments of `_join_columns`.

    For categoricals, complex numbers and objects other than strings, the entry is the array of values. Any
    other column is in the file, named by its position, and its entry is the result of `_restoration`.
    """
    arrow = _library("pyarrow")
    stored: dict[str, Any] = {}
    entries: list[Any] = []
    for number, column in enumerate(columns):
        if isinstance(column.dtype, pd.CategoricalDtype):
            entries.append(column.array)
        elif column.dtype.kind == "c" or (column.dtype == object and set(map(type, column)) != {str}):
            entries.append(column.to_numpy())
        else:
            stored[str(number)] = column.reset_index(drop=True)
            entries.append(_restoration(pd, column.dtype))

    frame = pd.DataFrame(stored, copy=False)
    frame.attrs = {}
    try:
        # Read one row back, to detect a type that would not survive.
        sample = _join_columns(frame.head(1).to_parquet(index=False), entries)
        for column, restored in zip(columns, sample):
            if restored.dtype != column.dtype:
                raise TypeError(f"`{column.name}` would change from {column.dtype!r} to {restored.dtype!r}")
        return [frame.to_parquet(index=False, **_compression(None)), entries]
    except (arrow.ArrowException, TypeError) as error:
        raise CodecError(f"cannot store a column as Parquet: {error}; convert it with `astype`") from None


def _restoration(pd: Any, dtype: Any) -> str | None:
    """Names the conversion that restores a dtype after reading Parquet, if it needs one."""
    if isinstance(dtype, pd.ArrowDtype):
        return "arrow"
    if isinstance(dtype, pd.StringDtype) and dtype.na_value is pd.NA:
        return f"string[{dtype.storage}]"
    if str(dtype).startswith("datetime64[s"):
        return "seconds"
    return "object" if str(dtype) == "object" else None


def _join_columns(parquet: bytes, entries: list[Any]) -> list[Any]:
    pd = _library("pandas")
    # This raises an error with a remedy if pyarrow is missing.
    _library("pyarrow")

    # Pre-buffering would read on a thread of Arrow's. If that still holds a Python object when the
    # interpreter exits, the process aborts (https://github.com/apache/arrow/issues/34314).
    file = import_module("pyarrow.parquet").ParquetFile(BytesIO(parquet), pre_buffer=False)
    table = file.read(use_threads=False)
    native = [name for name in table.column_names if entries[int(name)] != "arrow"]
    frame = table.select(native).to_pandas(use_threads=False)

    def restore(name: str, entry: Any) -> Any:
        if entry is None:
            return frame[name]
        if not isinstance(entry, str):
            return pd.Series(entry, dtype=entry.dtype)
        if entry == "arrow":
            return pd.Series(pd.arrays.ArrowExtensionArray(table[name]))
        return frame[name].dt.as_unit("s") if entry == "seconds" else frame[name].astype(entry)

    return [restore(str(number), entry) for number, entry in enumerate(entries)]


def _frame(columns: list[Any], index: Any, labels: Any, attrs: Any) -> Any:
    frame = _library("pandas").DataFrame(dict(enumerate(_join_columns(*columns))), index=range(len(index)))
    frame.index = index
    frame.columns = labels
    frame.attrs = attrs
    return frame


def _series(columns: list[Any], index: Any, name: Any, attrs: Any) -> Any:
    series = _join_columns(*columns)[0].copy()
    series.index = index
    series.name = name
    series.attrs = attrs
    return series


def _index(values: Any, freq: str | None) -> Any:
    index = _library("pandas").Index(values, dtype=values.dtype, tupleize_cols=False)
    if freq:
        index.freq = freq
    return index


def _timestamp(instant: Any, zone: Any) -> Any:
    naive = _library("pandas").Timestamp(instant)
    return naive if zone is None else naive.tz_localize("UTC").tz_convert(zone)


def _split_polars(pl: Any, value: Any) -> tuple[str, list[Any]] | None:
    if type(value) is pl.Series:
        return "polars.series", [value.to_frame()]
    return ("polars.frame", [to_file(value)]) if type(value) is pl.DataFrame else None


def _split_arrow(arrow: Any, value: Any) -> tuple[str, list[Any]] | None:
    def write(file: BytesIO) -> None:
        with arrow.ipc.new_stream(file, value.schema) as stream:
            stream.write_table(value)

    return ("arrow.table", [_written(write)]) if type(value) is arrow.Table else None


_SPLITS: dict[str, Callable[[Any, Any], tuple[str, list[Any]] | None]] = {
    "numpy": _split_numpy,
    "pandas": _split_pandas,
    "polars": _split_polars,
    "pyarrow": _split_arrow,
}
JOINS: dict[str, Callable[..., Any]] = {
    "numpy.number": lambda dtype, item: _library("numpy").dtype(dtype).type(item),
    "numpy.scalar": lambda content, _text="": _array(content)[()],
    "numpy.array": _array,
    "numpy.objects": _objects,
    "pandas.frame": _frame,
    "pandas.series": _series,
    "pandas.index": _index,
    "pandas.range": lambda start, stop, step, name: _library("pandas").RangeIndex(
        start, stop, step, name=name
    ),
    "pandas.levels": lambda levels, codes, names: _library("pandas").MultiIndex(levels, codes, names=names),
    "pandas.categorical": lambda *parts: _library("pandas").Categorical.from_codes(*parts),
    "pandas.array": lambda series: series.array,
    "pandas.missing": lambda is_time: _library("pandas").NaT if is_time else _library("pandas").NA,
    "pandas.timestamp": _timestamp,
    "pandas.timedelta": lambda length: _library("pandas").Timedelta(length),
    "pandas.period": lambda ordinal, freq: _library("pandas").Period(ordinal=ordinal, freq=freq),
    "pandas.interval": lambda *parts: _library("pandas").Interval(*parts),
    "pytz": lambda *parts: _library("pytz").tzinfo.unpickler(*parts),
    "polars.frame": lambda content: _library("polars").read_parquet(BytesIO(content)),
    "polars.series": lambda frame: frame.to_series(),
    "arrow.table": lambda content: _library("pyarrow").ipc.open_stream(content).read_all(),
}

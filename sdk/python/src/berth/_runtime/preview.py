"""Describes a result that is binary or stored as a file, so that nothing else has to open it.

A preview is JSON with `type` and, if the value has one, `shape`. A table adds its first `columns`, their
`types` and its first `rows`. Any other value adds `text`.
"""

from __future__ import annotations

import reprlib
import sys
from itertools import islice

from .._values import to_line

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_BYTES_MIN = 128
_BYTES_MAX = 4096
_ARRAY_BYTES_MAX = 4 << 20
"""Previews are part of the servers' state, so the tasks of an array share this much."""
_SIZES = ((10, 20), (5, 12), (3, 6), (1, 3))
"""The numbers of rows and columns to try."""
_CELL_CHARS_MAX = 60
_SCALAR_PACKAGES = ("datetime", "decimal", "fractions", "pathlib", "uuid")


def preview_lines(value: Any, task_count: int) -> list[str]:
    """Returns the output line of the largest preview that fits, if any does."""
    bytes_max = min(_BYTES_MAX, _ARRAY_BYTES_MAX // task_count)
    if bytes_max < _BYTES_MIN:
        return []

    try:
        head = {"type": type(value).__name__, "shape": _shape(value)}
        lines = (to_line({**head, **_content(value, *size)}) for size in _SIZES)
        line = next((line for line in lines if len(line) <= bytes_max), to_line(head))
    except Exception as error:
        # The task has done its work, and its result is stored.
        print(f"WARNING cannot preview the result: {error!r}", file=sys.stderr)
        return []
    return [f"berth-preview={line}"] if len(line) <= bytes_max else []


def _package(value: object) -> str:
    return type(value).__module__.partition(".")[0]


def _shape(value: Any) -> list[int]:
    if _package(value) in ("numpy", "pandas", "polars", "pyarrow"):
        return [int(length) for length in getattr(value, "shape", ())]
    return [len(value)] if isinstance(value, (str, bytes, list, tuple, set, dict)) else []


def _content(value: Any, height: int, width: int) -> dict[str, Any]:
    if columns := _columns(value, height, width):
        names, types, cells = zip(*columns)
        rows = [list(map(_cell, row)) for row in zip(*cells)]
        return {"columns": list(map(_cell, names)), "types": [_cell(str(t)) for t in types], "rows": rows}

    if _package(value) == "numpy" and _shape(value):
        # Convert only the corner that is shown. The extra item makes `reprlib` add an ellipsis.
        corner = (slice(height + 1),) * min(value.ndim, 3) + (slice(1),) * (value.ndim - 3)
        value = value[corner].tolist()

    chars_max = 100 * height if isinstance(value, str) else _CELL_CHARS_MAX
    return {"text": _Repr(height, chars_max).repr(value)}


def _columns(value: Any, height: int, width: int) -> list[tuple[Any, Any, list[Any]]]:
    """Returns the name, type and first cells of a table's first columns."""
    package = _package(value)
    kind = type(value).__name__
    if package == "pyarrow" and kind in ("Table", "RecordBatch"):
        pairs = islice(zip(value.schema.names, value.slice(0, height).columns), width)
        return [(name, column.type, column.to_pylist()) for name, column in pairs]

    if package not in ("pandas", "polars") or kind not in ("DataFrame", "Series"):
        return []
    head = value.head(height).to_frame() if kind == "Series" else value.head(height)
    if package == "polars":
        return [(column.name, column.dtype, column.to_list()) for column in head.get_columns()[:width]]

    columns = [(name, column.dtype, column.tolist()) for name, column in islice(head.items(), width)]
    if type(head.index).__name__ != "RangeIndex" or head.index.name:
        columns.insert(0, (head.index.name or "index", "index", head.index.tolist()))
    return columns


def _cell(value: Any) -> str:
    text = value if isinstance(value, str) else _Repr(3, _CELL_CHARS_MAX).repr(value)
    return text if len(text) <= _CELL_CHARS_MAX else f"{text[:_CELL_CHARS_MAX]}..."


class _Repr(reprlib.Repr):
    """Never calls a user's `__repr__`, which could show a secret that the stored result leaves out."""

    def __init__(self, items: int, chars: int) -> None:
        super().__init__()
        self.maxlevel = 3
        self.maxlist = self.maxtuple = self.maxset = self.maxdict = items
        self.maxstring = chars

    def repr_bytes(self, value: bytes, level: int) -> str:
        ellipsis = "..." if len(value) > self.maxstring else ""
        return repr(value[: self.maxstring]) + ellipsis

    def repr_instance(self, value: Any, level: int) -> str:
        kind = type(value)
        if shape := _shape(value):
            return f"<{kind.__name__} of {' x '.join(map(str, shape))}>"

        package = _package(value)
        if package == "pandas" and kind.__name__ in ("Timestamp", "Timedelta", "NAType", "NaTType"):
            return str(value)
        if kind in (bool, float, complex, type(None)) or package in (*_SCALAR_PACKAGES, "numpy"):
            return str(value)
        return f"<{kind.__name__}>"

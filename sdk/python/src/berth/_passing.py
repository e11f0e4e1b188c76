"""Passes arguments and results to and from a task function. This file is copied to nodes."""

from __future__ import annotations

import datetime
import json
import os
from collections.abc import Callable
from typing import Any

import berth

RESULT = "berth-result"
"""The output key for the function's return value, as JSON."""
ITEM = "berth-item"
"""The output key for each element of the result, if a downstream task maps over it."""


def text(path: str) -> str:
    with open(path, encoding="utf-8", newline="") as file:
        return file.read()


def integer(path: str) -> int:
    return int(text(path))


def number(path: str) -> float:
    return float(text(path))


def timestamp(path: str) -> datetime.datetime:
    return datetime.datetime.fromisoformat(text(path).replace("Z", "+00:00"))


def date(path: str) -> datetime.date:
    return datetime.date.fromisoformat(text(path))


def value(path: str) -> Any:
    return json.loads(text(path))


def values(path: str) -> list[Any]:
    """Reads the results of an array, which Berth joins with spaces."""
    joined, results, position = text(path), [], 0
    while position < len(joined):
        result, end = json.JSONDecoder().raw_decode(joined, position)
        results.append(result)
        position = end + 1
    return results


def index() -> int:
    return int(os.environ["BERTH_TASK_INDEX"])


def run(call: Callable[[], Any], *, with_items: bool) -> None:
    try:
        result = call()
    except SystemExit as error:
        if error.code not in (None, 0):
            raise
        # Always write a result, or the results of later indexes would shift.
        result = None
    try:
        berth.output(**{RESULT: json.dumps(result)})
    except TypeError as error:
        raise SystemExit(
            f"cannot encode the result as JSON: {error}; write a file and return its path"
        ) from None
    if with_items:
        if not isinstance(result, (list, tuple)):
            raise SystemExit(f"`map` requires a list, but this task returned {type(result).__name__}")
        berth.output(**{ITEM: [json.dumps(item) for item in result]})

"""Passes values to and from a function that runs as a task. This file goes to nodes."""

from __future__ import annotations

import datetime
import json
import os
from collections.abc import Callable
from typing import Any

import berth

RESULT = "berth-result"
"""The output with what a function has returned, as JSON."""
ITEM = "berth-item"
"""The output with each element of the result, if a later task runs once for each."""


def text(path: str) -> str:
    with open(path, encoding="utf-8", newline="") as file:
        return file.read()


def integer(path: str) -> int:
    return int(text(path))


def date(path: str) -> datetime.date:
    return datetime.date.fromisoformat(text(path))


def value(path: str) -> Any:
    return json.loads(text(path))


def values(path: str) -> list[Any]:
    """Reads the results of an array, which Berth joins with spaces."""
    joined, found, at = text(path), [], 0
    while at < len(joined):
        one, end = json.JSONDecoder().raw_decode(joined, at)
        found.append(one)
        at = end + 1
    return found


def index() -> int:
    return int(os.environ["BERTH_TASK_INDEX"])


def give(call: Callable[[], Any], *, with_items: bool) -> None:
    try:
        result = call()
    except SystemExit as end:
        if end.code not in (None, 0):
            raise
        # Without a result, those of later indexes would move up.
        result = None
    try:
        berth.output(**{RESULT: json.dumps(result)})
    except TypeError as error:
        raise SystemExit(f"results travel as JSON: {error}. Write a file, and return its path.") from None
    if with_items:
        if not isinstance(result, (list, tuple)):
            raise SystemExit(f"`map` needs a list, and this task has returned {type(result).__name__}")
        berth.output(**{ITEM: [json.dumps(item) for item in result]})

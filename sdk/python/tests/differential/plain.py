"""Stands in for the package `berth`, so that a job function runs as plain Python: every call happens at once.

This is the reference of `test_differential.py`, and shares no code with the SDK.
"""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import date
from typing import Any

RUN_DATE = date(2025, 3, 1)
_conditions: list[bool] = []


class _Task:
    def __init__(self, function: Any) -> None:
        self._function = function

    def __call__(self, *args: object, **kwargs: object) -> Any:
        return self._function(*args, **kwargs) if all(_conditions) else None

    def options(self, *_: object, **__: object) -> "_Task":
        return self

    def map(self, values: Any, **kwargs: object) -> list[Any]:
        return [self(value, **kwargs) for value in values]


def task(name: object = None, **_: object) -> Any:
    return _Task(name) if callable(name) else _Task


group = task


def job(_: str) -> Callable[[Any], object]:
    return lambda function: function()


def variable(name: str) -> str:
    return {"run.date": RUN_DATE.isoformat()}[name]


@contextmanager
def if_(condition: object) -> Iterator[None]:
    _conditions.append(bool(condition))
    yield
    _conditions.pop()


def add_task(_: str, exec: dict[str, Any], env: dict[str, str]) -> None:
    subprocess.run(exec["command"], env={**os.environ, **env}, check=True)

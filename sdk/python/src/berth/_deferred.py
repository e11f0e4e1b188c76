"""Placeholders for values that exist only at run time."""

from datetime import date
from typing import NoReturn, cast

from ._errors import GraphError


def _reject_shift(*_: object) -> NoReturn:
    raise GraphError("`>>` is not supported; write `b.options(after=[a()])()`")


class Step(str):
    """The name of a non-function task."""

    def __bool__(self) -> NoReturn:
        raise GraphError(f"the result of `{self}` is known only at run time; use `after` and `when`")

    __rshift__ = __rrshift__ = __lshift__ = __rlshift__ = _reject_shift


class Deferred:
    """A spec variable. On the node, the `_passing` function named `reader` parses its value."""

    def __init__(self, variable: str, reader: str) -> None:
        self._template, self._reader = f"${{{variable}}}", reader
        self._label = self._template

    def __repr__(self) -> str:
        return self._template

    def _reject(self, *_: object) -> NoReturn:
        raise GraphError(
            f"{self._label} is known only at run time, but this code runs when the job is defined; "
            "pass it to a task function or to `map`, and use it there, or test it in `if_`"
        )

    def __format__(self, format_spec: str) -> str:
        return self._reject() if format_spec else str(self)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        self._reject()

    __bool__ = __iter__ = __len__ = __getitem__ = __index__ = _reject
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __add__ = __radd__ = __sub__ = __mul__ = _reject


class ListParam(Deferred):
    """A list parameter. `item_reader` parses one of its items."""

    def __init__(self, name: str, item_reader: str) -> None:
        super().__init__(f"params.{name}", "value")
        self._item = Deferred("task.value", item_reader)


class Result(Deferred):
    """The return value of a task function or, for an array, the list of return values."""

    def __init__(self, task: str, key: str, *, is_array: bool) -> None:
        super().__init__(f"tasks.{task}.outputs.{key}", "values" if is_array else "value")
        self._task, self._is_array = task, is_array
        self._label = f"the result of `{task}`"

    def __repr__(self) -> str:
        self._reject()

    __rshift__ = __rrshift__ = __lshift__ = __rlshift__ = _reject_shift


RUN_DATE = cast(date, Deferred("run.date", "date"))
"""The run's logical date. Usable as a task argument or as a parameter default."""

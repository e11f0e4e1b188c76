"""Stands in for values that exist only when a job runs."""

from datetime import date
from typing import NoReturn, cast

from ._errors import GraphError


def _refuse_arrow(*_: object) -> NoReturn:
    raise GraphError("`>>` does not order tasks: write `b.options(after=[a()])()`")


class Step(str):
    """The name of a task that is no function."""

    def __bool__(self) -> NoReturn:
        raise GraphError(f"the end of `{self}` is known only when the job runs: use `after` and `when`")

    __rshift__ = __rrshift__ = __lshift__ = __rlshift__ = _refuse_arrow


class Later:
    """The value of a variable of specs. On the node, the function `reader` of `_passing` reads it."""

    def __init__(self, variable: str, reader: str) -> None:
        self._template, self._reader = f"${{{variable}}}", reader
        self._label = self._template

    def __repr__(self) -> str:
        return self._template

    def _refuse(self, *_: object) -> NoReturn:
        raise GraphError(
            f"{self._label} is known only when the job runs, and this code runs before that: "
            "pass it to the function of a task or to `map`, and look at it there"
        )

    def __format__(self, form: str) -> str:
        return self._refuse() if form else str(self)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse()

    __bool__ = __iter__ = __len__ = __getitem__ = __index__ = _refuse
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __add__ = __radd__ = __sub__ = __mul__ = _refuse


class Result(Later):
    """What the function of a task returns; of an array, the list of that."""

    def __init__(self, task: str, key: str, *, is_array: bool) -> None:
        super().__init__(f"tasks.{task}.outputs.{key}", "values" if is_array else "value")
        self._task, self._is_array = task, is_array
        self._label = f"the result of `{task}`"

    def __repr__(self) -> str:
        self._refuse()

    __rshift__ = __rrshift__ = __lshift__ = __rlshift__ = _refuse_arrow


RUN_DATE = cast(date, Later("run.date", "date"))
"""The day for which a run is. It can be an argument of a task, or the default of a parameter."""

"""Placeholders for the values of a job's previous success (`docs/design/jobs.md#the-previous-success`).

The servers know a default only as text without `}`. An argument therefore asks for `${previous...:-}`, and
the task replaces empty text with the default, which is encoded like any argument. A field has no task to do
that, so its default is written into the template.
"""

from __future__ import annotations

import hashlib
import re
from datetime import date, datetime, timedelta
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, cast

from .. import _context
from .._runtime import derived
from .._values import RESULT, CodecError
from .placeholders import DATE_FORMAT, PARAM_TYPES, Computed, Value, Variable, is_days, refuse

if TYPE_CHECKING:
    from .graph import Node

T = TypeVar("T")

_TASK_NAME = re.compile(r"[\w-]+(\.[\w-]+)*")
_KEY = re.compile(r"[A-Za-z0-9_-]+")


def previous_date(default: T) -> date | T:
    """Returns a placeholder for the day of the job's previous success, or for `default` if there is none.

    `default` is a `date`, a placeholder such as `berth.RUN_DATE`, or `None`.
    """
    if not (default is None or type(default) is date or isinstance(default, Value)):
        refuse(f"the default of `previous_date` must be a date or None, not {type(default).__name__}")
    return cast("date | T", _PreviousDate(0, default))


def previous_logical_date(default: T) -> datetime | T:
    """Like `previous_date`, for the logical date as a time in UTC. A `default` needs a time zone.

    For example:

        since = berth.previous_logical_date(default=datetime(2020, 1, 1, tzinfo=UTC))
        copy_orders(since, until=berth.LOGICAL_DATE)
    """
    is_aware = isinstance(default, datetime) and default.utcoffset() is not None
    if not (default is None or is_aware or isinstance(default, Value)):
        refuse(
            "the default of `previous_logical_date` must be None, or a datetime with a time zone such as "
            "`tzinfo=timezone.utc`"
        )
    return cast("datetime | T", Previous("logical_date", "timestamp", default))


def previous_result(task: str | None = None, *, default: object) -> Any:
    """Returns a placeholder for what a task function returned in the job's previous success, or `default`.

    `task` is a full name such as `etl.load`. Without it, the task that receives the placeholder gets its own
    result, and is named after its constant arguments: `load("orders")` is `load-orders`. A result that is
    kept for the next run must fit in 16 KiB of JSON.

        @berth.task
        def copy_orders(last_id: int = berth.previous_result(default=0)) -> int:
            return copy_rows(after=last_id)
    """
    return PreviousResult(task, RESULT, "result", default)


def previous_output(task: str, key: str, *, default: T) -> T:
    """Like `previous_result`, for the output `key` of any task.

    The value has the type of `default`: `str`, `int`, `float`, `bool`, `date` or `datetime`. With `None`, it
    is text.
    """
    if type(key) is not str or not _KEY.fullmatch(key):
        refuse(f"the key {key!r} may contain only letters, digits, '_' and '-'")

    kind = "text" if default is None else PARAM_TYPES.get(type(default))
    if not kind:
        refuse(
            "the default of `previous_output` must be a str, int, float, bool, date, datetime or None; for "
            "other types, return the value and use `previous_result`"
        )
    return cast(T, PreviousOutput(task, key, kind, default))


class Previous(Variable):
    """`previous.NAME`. `parser` names the function of `_runtime.derived` that reads its text."""

    def __init__(self, name: str, parser: str, default: Any) -> None:
        if _context.is_in_task_function():
            refuse("a running task cannot look up the previous success; pass the value as an argument")

        super().__init__(f"previous.{name}", f"{parser}?" if default is None else parser)
        self._parser = parser
        self._default = default

    def _variable(self, reader: Node | None) -> str:
        """Returns the name of the spec's variable, for the task that uses it."""
        return self._name

    def _template(self) -> str:
        if self._path:
            self._reject()
        return self._with_default(self._variable(_reader()), self._default_text(()))

    def _default_text(self, path: Any) -> str:
        if isinstance(self._default, Value):
            self._reject_default("it is not a constant")
        if self._default is None and not path:
            return ""

        try:
            return derived.text_of(derived.select(self._default, path, self._label))
        except (CodecError, TypeError, ValueError) as error:
            self._reject_default(str(error))

    def _with_default(self, name: str, default: str) -> str:
        if "}" in default or "${" in default:
            self._reject_default("it contains `}` or `${`")
        return f"${{{name}:-{default}}}"

    def _reject_default(self, cause: str) -> NoReturn:
        refuse(
            f"a field cannot use the default of {self._label}: {cause}; choose another, or pass the value "
            "to a task function and use that result"
        )

    def _spelling(self) -> str:
        return self._template()[2:-1]

    def _expression(self) -> str:
        refuse(f"a condition cannot test {self._label}; test it in a task, and use that result")

    def _compare(self, operator: str, other: object) -> Any:
        # Only the producer of a result can compare with this value.
        if not hasattr(other, "_derive"):
            self._expression()
        return super()._compare(operator, other)


class _PreviousDate(Previous):
    """Like the run's date, the servers can add days to it and format it."""

    def __init__(self, days: int, default: Any) -> None:
        super().__init__(f"date{days:+}d" if days else "date", "date", default)
        self._days = days

    def __add__(self, offset: Any) -> Value:
        if self._path or self._default is None or not is_days(offset):
            return Computed("add", self, offset)
        return _PreviousDate(self._days + offset.days, self._default + offset)

    def __sub__(self, offset: object) -> Value:
        return self + -cast(timedelta, offset) if is_days(offset) else Computed("sub", self, offset)

    def _text_template(self, operation: str, *operands: str) -> str:
        is_format = operation == "format" and not operands[0] and DATE_FORMAT.fullmatch(operands[1])
        if not is_format or self._path or ":-" in f":{operands[1]}":
            return super()._text_template(operation, *operands)

        default = self._default_text([("compute", [operation, *operands])])
        return self._with_default(f"{self._name}:{operands[1]}", default)


class PreviousOutput(Previous):
    """An output of the task `_task`, or of the task that uses it if that is `None`."""

    def __init__(self, task: str | None, key: str, parser: str, default: Any) -> None:
        if not (task is None or (type(task) is str and _TASK_NAME.fullmatch(task))):
            refuse('a task of the previous success is given by its full name, such as "load" or "etl.load"')

        super().__init__(f"tasks.{task}.outputs.{key}", parser, default)
        self._task = task
        self._key = key

    def _producer_name(self, reader: Node | None) -> str:
        if self._task:
            return self._task
        if not reader:
            refuse('outside a task, `previous_result` needs the name of one, as in `previous_result("load")`')
        return reader.name

    def _variable(self, reader: Node | None) -> str:
        return f"previous.tasks.{self._producer_name(reader)}.outputs.{self._key}"


class PreviousResult(PreviousOutput):
    """A return value. As for a result of this run, its producer writes an extra output for each field."""

    _is_builtin = False

    def __init__(self, task: str | None, key: str, parser: str, default: Any) -> None:
        super().__init__(task, key, parser, default)
        self._kind = "any"
        self._label = f"the previous result of `{task}`" if task else "the previous result"

    def _variable(self, reader: Node | None) -> str:
        self._keep(reader, None)
        return super()._variable(reader)

    def _keep(self, reader: Node | None, text_key: str | None) -> None:
        """Tells the graph what to add to the producer, which the job function may not have called yet."""
        if graph := reader.graph if reader else _context.recorder():
            graph.kept.append((self._producer_name(reader), self, text_key))

    def _template(self) -> str:
        # The key must stay the same when the job is edited, or the next run would not find it.
        key = f"berth_kept_{hashlib.sha256(repr(self._path).encode()).hexdigest()[:12]}"
        reader = _reader()
        self._keep(reader, key)

        name = f"previous.tasks.{self._producer_name(reader)}.outputs.{key}"
        return self._with_default(name, self._default_text(self._path))

    def _text_template(self, operation: str, *operands: str) -> str:
        return Value._text_template(self, operation, *operands)


def _reader() -> Node | None:
    graph = _context.recorder()
    return graph.newest if graph else None

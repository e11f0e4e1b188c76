"""Placeholders for values that exist only at run time.

A job function runs before any of its tasks, so its parameters (`Variable`), the results of its tasks
(`Result`) and the item of a `map` (`Item`) are placeholders. They record what is done with them:

- Indexing and attribute access extend a path, which a node later applies to the real value. `result["a"].b`
  has the path `(("item", "a"), ("attribute", "b"))`.
- Comparisons, `&`, `|` and `~` build a `Condition`, a CEL expression that the servers evaluate.
- Use in a field of the spec gives a template, such as `${params.day}`.
- Anything that needs the value now, such as `if result:` or `len(result)`, raises `GraphError`.

Their own members start with an underscore, because any other attribute stands for that of the value.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Iterator
from datetime import date, timedelta
from typing import TYPE_CHECKING, Any, NoReturn, cast

from .. import _context
from .._errors import GraphError
from .._values import to_line

if TYPE_CHECKING:
    from typing import Self

    from .graph import Items, Node

    Path = tuple[tuple[str, Any], ...]

_OPERATORS = {"eq": "==", "ne": "!=", "lt": "<", "le": "<=", "gt": ">", "ge": ">="}
_REFLECTED = {"lt": "gt", "le": "ge", "gt": "lt", "ge": "le"}
_ARITHMETIC = ("add", "sub", "mul", "matmul", "truediv", "floordiv", "mod", "divmod", "pow", "xor")
_CONVERSIONS = ("bool", "str", "repr", "bytes", "int", "float", "complex", "index", "hash", "fspath")
_OTHER_USES = ("len", "iter", "contains", "setitem", "delitem", "call", "neg", "pos", "abs", "round")
_VARIABLES = tuple(
    f"${{{scope}." for scope in ("params", "run", "job", "task", "tasks", "window", "spec", "node")
)


def is_template(text: str) -> bool:
    return any(variable in text for variable in _VARIABLES)


def _comparison(operator: str) -> Callable[[Any, Any], Any]:
    return lambda self, other: self._compare(operator, other)


class Placeholder:
    _label: str

    def _reject(self, *_: object, **__: object) -> NoReturn:
        raise GraphError(
            f"{self._label} is known only at run time, and this is a placeholder for it; pass it to a task "
            "function as an argument, loop with `map`, or branch with `with berth.if_(...):`"
        )

    def _truth(self) -> Condition:
        self._reject()

    def _compare(self, operator: str, other: object) -> Condition:
        self._reject()

    def __format__(self, format_spec: str) -> str:
        self._reject()

    def __setattr__(self, name: str, value: object) -> None:
        if not name.startswith("_"):
            self._reject()
        super().__setattr__(name, value)

    __eq__, __ne__, __lt__, __le__, __gt__, __ge__ = map(_comparison, _OPERATORS)

    def __and__(self, other: object) -> Condition:
        return Condition.combine("({}) && ({})", self, other)

    def __or__(self, other: object) -> Condition:
        return Condition.combine("({}) || ({})", self, other)

    def __invert__(self) -> Condition:
        return Condition.combine("!({})", self)

    __rand__, __ror__ = __and__, __or__


for _name in (*_ARITHMETIC, *(f"r{name}" for name in _ARITHMETIC), *_CONVERSIONS, *_OTHER_USES):
    setattr(Placeholder, f"__{_name}__", Placeholder._reject)


class Condition(Placeholder):
    """A CEL expression."""

    def __init__(self, text: str, label: str) -> None:
        self._text = text
        self._label = label

    @staticmethod
    def of(value: object) -> Condition:
        if isinstance(value, Placeholder):
            return value._truth()
        if not isinstance(value, (str, bool)):
            raise GraphError(f"a condition is a parameter, result, comparison or CEL string, not {value!r}")
        return Condition(value if isinstance(value, str) else json.dumps(value), "the condition")

    @staticmethod
    def combine(pattern: str, *operands: object) -> Condition:
        parts = [Condition.of(operand) for operand in operands]
        return Condition(pattern.format(*(part._text for part in parts)), parts[0]._label)

    def _truth(self) -> Condition:
        return self


class Handle(Placeholder):
    """A task or a group, for `>>`, `<<` and `after`. Once a group has returned it, `_node` is that group."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._producer = node
        self._label = f"the result of `{node.name}`"

    def __rshift__(self, other: Any) -> Any:
        link(self, other)
        return other

    def __lshift__(self, other: Any) -> Any:
        link(other, self)
        return other

    def __rrshift__(self, other: Any) -> Self:
        link(other, self)
        return self

    def __rlshift__(self, other: Any) -> Self:
        link(self, other)
        return self


def nodes_of(value: object) -> Iterator[Node]:
    if isinstance(value, Handle):
        yield value._node
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from nodes_of(item)
    else:
        raise GraphError(
            f"cannot order a {type(value).__name__}; order the calls of tasks, as in `a() >> b()`"
        )


def link(upstream: object, downstream: object) -> None:
    for node in nodes_of(downstream):
        node.after.extend(nodes_of(upstream))


class Value(Placeholder):
    """A value that can be an argument. `_path` is the indexing and attribute access applied to it."""

    _path: Path = ()

    def _select(self, action: str, argument: object, label: str) -> Self:
        part = copy.copy(self)
        part._path = (*self._path, (action, argument))
        part._label = self._label + label
        return part

    def __getitem__(self, key: object) -> Self:
        return self._select("item", key, f"[{key!r}]" if isinstance(key, (str, int)) else "[...]")

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return self._select("attribute", name, f".{name}")

    def _template(self) -> str:
        """Returns the spec variable that has the value as text."""
        self._reject()


class Variable(Value):
    """A variable of the spec, such as `params.day`.

    `kind` names its parser in `_runtime.derived`, and ends with `?` if the value may be `None`. `item_kind`
    names the parser for the items of a list.
    """

    def __init__(self, name: str, kind: str, item_kind: str | None = None) -> None:
        self._name = name
        self._kind = kind
        self._item_kind = item_kind
        self._label = f"`{name}`"

    def _template(self) -> str:
        return self._reject() if self._path else f"${{{self._name}}}"

    def __format__(self, format_spec: str) -> str:
        # Nothing would expand a template that is made outside a job function.
        return self._reject() if format_spec or not _context.recorder() else self._template()

    def _expression(self) -> str:
        is_opaque = self._kind in ("timestamp", "timestamp?", "integer?", "float?", "json?")
        if self._path or is_opaque or (self._kind == "json" and not self._item_kind):
            raise GraphError(f"a condition cannot test {self._label}; test it in a task, and use that result")
        if self._name == "task.value" and self._kind in ("integer", "float"):
            return "int(task.value)" if self._kind == "integer" else "double(task.value)"
        return self._name

    def _truth(self) -> Condition:
        patterns = {"bool": "{}", "bool?": "{} == 'true'", "integer": "{} != 0", "float": "{} != 0.0"}
        pattern = patterns.get(self._kind, "size({}) > 0")
        return Condition(pattern.format(self._expression()), self._label)

    def _compare(self, operator: str, other: object) -> Condition:
        if isinstance(other, Result):
            return other._compare(_REFLECTED.get(operator, operator), self)

        is_optional = self._kind.endswith("?")
        is_ordering = operator not in ("eq", "ne")
        if is_optional and (other is None or is_ordering or self._kind == "bool?"):
            if is_ordering or self._path or not (other is None or type(other) is bool):
                raise GraphError(f"{self._label} may be None; compare it in a task, and use that result")
            # In a condition, an optional parameter is its text, which is empty for None.
            text = "" if other is None else json.dumps(other)
            return Condition(f"{self._name} {_OPERATORS[operator]} '{text}'", self._label)

        if isinstance(other, Variable):
            operand = other._expression()
        elif type(other) in (str, int, float, bool, date):
            operand = json.dumps(other, default=str, ensure_ascii=False)
        else:
            raise GraphError(f"cannot compare {self._label} with {type(other).__name__}; do that in a task")
        return Condition(f"{self._expression()} {_OPERATORS[operator]} {operand}", self._label)


class _RunDate(Variable):
    def __add__(self, offset: object) -> _RunDate:
        if self._path or not isinstance(offset, timedelta) or offset != timedelta(offset.days):
            self._reject()
        return _RunDate(f"{self._name}{offset.days:+}d", "date")

    def __sub__(self, offset: object) -> _RunDate:
        return self + -offset if isinstance(offset, timedelta) else self._reject()

    def __format__(self, format_spec: str) -> str:
        template = super().__format__("")
        return f"{template[:-1]}:{format_spec}}}" if format_spec else template


RUN_DATE = cast(date, _RunDate("run.date", "date"))
"""The run's logical date, as a task argument or a default. Whole days can be added and subtracted."""


class Item(Value):
    """The current item of a `map` over the result `source`, or over `values`, a literal list."""

    def __init__(self, values: list[Any] | None = None, source: Result | None = None) -> None:
        self._values = values
        self._source = source
        self._label = "the item"

    def _template(self) -> str:
        if self._source is None:
            raise GraphError("a field cannot use an item of this list; return the list from a task")

        # The producer writes the selected part of every item as text, and each task takes the one at its
        # index.
        texts = self._source._select("each", self._path, "[...]")._reference("text")
        return f"${{{texts}[index]}}"

    def __format__(self, format_spec: str) -> str:
        return self._reject() if format_spec else self._template()

    def _compare(self, operator: str, other: object) -> Condition:
        if self._source is None or self._path or operator not in ("eq", "ne") or type(other) is not str:
            return self._truth()

        # `task.value` is the encoded item, so compare it with the encoded operand. The producer checks that
        # no item is a subclass of `str`, which would be encoded differently.
        self._source._derive("comparable")
        operand = json.dumps(to_line(other), ensure_ascii=False)
        return Condition(f"task.value {_OPERATORS[operator]} {operand}", self._label)

    def _truth(self) -> Condition:
        raise GraphError(f"a condition cannot test {self._label}; test it in a task, and use that result")


class Result(Value, Handle):
    """The return value of `_producer`."""

    _items: Items | None = None
    """Set if this is the list of an array's results. `_path` then starts with the path into each of them."""

    def _collected(self, items: Items) -> Result:
        """Returns the placeholder for the list of this value over all items of a `map`."""
        whole = copy.copy(self)
        whole._items = items
        whole._path = (("each", self._path),)
        return whole

    def _derive(self, use: str, operand: object = None) -> str:
        """Has the producer write an output for a use of this value, and returns its key."""
        if self._items:
            raise GraphError(f"{self._label} comes from many tasks; pass it through one task function first")
        return self._producer.derive(use, self._path, self._label, operand)

    def _reference(self, use: str) -> str:
        return f"tasks.{self._producer.name}.outputs.{self._derive(use)}"

    def _template(self) -> str:
        return f"${{{self._reference('text')}}}"

    def _truth(self) -> Condition:
        return self._compare("truth", None)

    def _compare(self, operator: str, other: object) -> Condition:
        if isinstance(other, Placeholder) and not isinstance(other, Variable):
            raise GraphError(f"cannot compare {self._label} with {other._label}; do that in a task")
        # The servers cannot decode a result, so the producer makes the comparison and outputs `true` or
        # `false`.
        text = f"'true' in tasks['{self._producer.name}'].values.{self._derive(operator, other)}"
        return Condition(text, self._label)


class Step(Handle):
    """A task that is not a function. `step["KEY"]` is one of its outputs."""

    def __getitem__(self, key: str) -> Output:
        return Output(self._producer, key)


class Output(Variable):
    def __init__(self, producer: Node, key: str) -> None:
        super().__init__(f"tasks.{producer.name}.outputs.{key}", "text", "text")
        self._producer = producer
        self._key = key

    def _expression(self) -> str:
        # Called only to raise if a condition cannot test this value.
        super()._expression()
        return f"tasks['{self._producer.name}'].outputs['{self._key}']"

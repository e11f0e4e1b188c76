"""Records a task function that nodes cannot import, with the variables that it captures.

A function that is defined inside another one has no name in its module. The call file therefore gets
`functions`, which says where its source is, and `cells`, the values of its closure. `_runtime.closures` puts
them together again. Data travels like an argument, whatever can be imported travels by name, and other
functions are recorded in turn, as `{"$function": position}`.

Viewers can read the spec, and nobody expects that using a variable publishes it. Text is therefore refused
unless its words are in the project's source, where secrets do not belong.
"""

from __future__ import annotations

import functools
import inspect
import os
import re
import string
import sys
from collections.abc import Iterator
from datetime import date, time
from enum import Enum
from numbers import Number
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from .. import _project
from .._decorators import TaskFunction
from .._runtime import closures
from .._values import CodecError, Encoder
from .placeholders import Computed, Item, Placeholder, Value
from .source import instructions, walk_code

if TYPE_CHECKING:
    from .call import Call

_SECRET_LENGTH_MIN = 8
_DIGITS = "0123456789"


class _CaptureError(CodecError):
    """Has its remedy already, unlike an error of the encoder, whose advice is about results."""


class _PossibleSecret(CodecError):
    pass


class Captures(Encoder):
    def __init__(self, call: Call) -> None:
        super().__init__()
        self._call = call
        self.functions: list[FunctionType] = []
        """The functions that a node must rebuild. The first is the task's."""
        self._entries: list[dict[str, Any]] = []
        self._cells: list[list[Any]] = []
        self._cell_positions: dict[int, int] = {}
        self._class_words: set[str] = set()

    def record(self) -> dict[str, Any]:
        """Returns the entries of the call file, with the values that the variables have now."""
        self._add_function(self._call.function)
        return {"functions": self._entries, "cells": self._cells}

    def _add_function(self, function: Any) -> int:
        if function in self.functions:
            return self.functions.index(function)
        if type(function) is not FunctionType:
            raise _CaptureError(
                f"nodes cannot import `{function.__qualname__}`; define a function at the top of the module"
            )

        code = function.__code__
        entry: dict[str, Any] = {"module": self._call.locate(function.__globals__), **_address(function)}
        position = len(self.functions)
        self.functions.append(function)
        self._entries.append(entry)

        if name := next(_assigned_outside(code, set(code.co_freevars)), None):
            raise _CaptureError(f"`nonlocal {name}` would change only the task's own copy; return the value")
        cells = zip(code.co_freevars, function.__closure__ or ())
        entry["cells"] = {name: self._add_cell(name, cell) for name, cell in cells}

        # `functools.wraps` has changed the names, and added `__wrapped__`.
        given = {"__defaults__": function.__defaults__, "__kwdefaults__": function.__kwdefaults__}
        attributes = {name: value for name, value in given.items() if value} | vars(function)
        entry["attributes"] = {
            "__name__": function.__name__,
            "__qualname__": function.__qualname__,
            **{name: self._encode_variable(name, value) for name, value in attributes.items()},
        }
        return position

    def _add_cell(self, name: str, cell: Any) -> int:
        if id(cell) in self._cell_positions:
            return self._cell_positions[id(cell)]

        position = self._cell_positions[id(cell)] = len(self._cells)
        self._cells.append([])
        try:
            value = cell.cell_contents
        except ValueError:
            # The variable has no value yet.
            return position
        self._cells[position].append(self._encode_variable(name, value))
        return position

    def _encode_variable(self, name: str, value: object) -> Any:
        what = "a default argument" if name.endswith("defaults__") else f"the variable `{name}`"
        try:
            return self.encode(value)
        except _CaptureError:
            raise
        except _PossibleSecret:
            raise _CaptureError(
                f"{what} has text that is not in the project's source, and viewers can read the spec; use "
                "`secrets=` for a secret, and pass any other value as an argument"
            ) from None
        except CodecError:
            raise _CaptureError(
                f"{what} is a {type(value).__name__} that cannot be stored in the spec; create it in the "
                "task or at the top of the module, or pass what the task needs of it as an argument"
            ) from None

    def encode(self, value: Any) -> Any:
        if isinstance(value, Placeholder):
            self._check_constants(value)
            return self._call.encode(value)
        if reference := self._encode_code(value):
            return reference

        if type(value) in (str, bytes):
            self._check_text(value if type(value) is str else value.decode("latin-1"), type(value) is bytes)
            return self._call.encode(value)
        # The payloads of these types are strings, which must not be checked for secrets.
        if isinstance(value, (Number, date, time, Enum)):
            return self._call.encode(value)

        return super().encode(value)

    def _encode_code(self, value: Any) -> Any:
        """Returns the reference to a module, a logger, a class or a function, and `None` for data."""
        if isinstance(value, ModuleType):
            return self._encode_module(value)
        if type(value).__module__ == "logging" and hasattr(value, "getChild"):
            return {"$compute": ["logging.getLogger", [value.name], {}]}
        if isinstance(value, re.Pattern):
            return {"$compute": ["re.compile", self.encode([value.pattern, value.flags]), {}]}
        if type(value) is functools.partial:
            arguments = [[value.func, *value.args], value.keywords]
            return {"$compute": ["functools.partial", *map(self.encode, arguments)]}

        if callable(value) and _exported(value) is value:
            module = self._module_name(sys.modules[value.__module__])
            return {"$import": [module, *value.__qualname__.split(".")]}
        if isinstance(value, TaskFunction):
            return {"$compute": ["berth.task", [self.encode(value.__wrapped__)], {}]}
        if isinstance(value, FunctionType):
            return {"$function": self._add_function(value)}
        return None

    def _encode_module(self, module: ModuleType) -> Any:
        # `import a.b` binds only `a`, so the submodules that the functions name must be imported too.
        codes = (code for function in self.functions for code in walk_code(function.__code__))
        used = {name for code in codes for name in code.co_names}
        prefix = f"{module.__name__}."
        inner = (name for name in sorted(sys.modules) if name.startswith(prefix))
        names = [name for name in inner if used.issuperset(name.removeprefix(prefix).split("."))]

        imports = [{"$import": [name]} for name in [self._module_name(module), *names]]
        return {"$compute": ["getitem", imports, 0]} if names else imports[0]

    def _module_name(self, module: ModuleType) -> str:
        # A built-in module or a namespace package has no file.
        return self._call.locate(vars(module)) if _project.file_of(vars(module)) else module.__name__

    def is_plain_key(self, key: object) -> bool:
        if type(key) is str:
            self._check_text(key)
        return super().is_plain_key(key)

    def attach(self, content: Any) -> int:
        return self._call.attach(content)

    def module_name(self, kind: type) -> str:
        name = self._call.module_name(kind)
        fields = getattr(kind, "__dataclass_fields__", None) or getattr(kind, "model_fields", ())
        self._class_words |= words(" ".join([name, kind.__qualname__, *dir(kind), *fields]))
        return name

    def _check_constants(self, value: object) -> None:
        """Checks what was combined with a placeholder, such as the other parts of an f-string."""
        if not isinstance(value, Placeholder):
            self.encode(value)
            return

        if isinstance(value, Computed):
            self.encode(list(value._operands))
        if isinstance(value, Value) and not isinstance(value, Item):
            self.encode([key for action, key in value._path if action == "item"])

    def _check_text(self, text: str, is_binary: bool = False) -> None:
        if len(text) < _SECRET_LENGTH_MIN:
            return
        # A binary key has no words to look for.
        if is_binary and not set(text) <= set(string.printable):
            raise _PossibleSecret

        # A few digits may be computed, as in `part_0012`.
        known = self._call.node.graph.source_words
        unknown = words(text) - known - self._class_words
        stems = {word.rstrip(_DIGITS) for word in unknown} - {""}
        digits = sum(len(word) - len(word.rstrip(_DIGITS)) for word in unknown)
        if stems - known or digits >= _SECRET_LENGTH_MIN:
            raise _PossibleSecret


def words(text: str) -> set[str]:
    return set(re.findall(r"[^\W_]+", text.lower()))


def is_exported(function: Any) -> bool:
    """Tests whether a node finds this very function under its name in its module."""
    if function.__name__ != function.__qualname__:
        return False
    # A factory has renamed this function. What it captures must count for a retry.
    if getattr(inspect.unwrap(function), "__closure__", None):
        return False

    found = _exported(function)
    if isinstance(found, TaskFunction):
        found = found.__wrapped__
    return found is function


def _exported(value: Any) -> Any:
    """Returns what a node would import under the name of this function or class."""
    found: Any = sys.modules.get(getattr(value, "__module__", ""))
    for name in getattr(value, "__qualname__", "").split("."):
        found = getattr(found, name, None)
    return found


def _address(function: FunctionType) -> dict[str, Any]:
    """Returns the path and the position under which `closures.definitions` has a function's code."""
    code = function.__code__
    file = function.__globals__["__file__"]
    matches = [
        {"path": path, "position": position}
        for path, namesakes in _definitions(file, os.stat(file).st_mtime_ns).items()
        for position, other in enumerate(namesakes)
        if (other.co_name, other.co_firstlineno) == (code.co_name, code.co_firstlineno)
    ]

    # Lambdas on one line can be told apart only if one is inside the other.
    if len(matches) > 1:
        names = getattr(code, "co_qualname", function.__qualname__).split(".")
        path = ".".join(filter(closures.is_in_path, names))
        matches = [match for match in matches if match["path"] == path]
    if len(matches) != 1:
        raise _CaptureError(
            f"nodes cannot find `{code.co_name}` in {Path(file).name}; define it on a line of its own"
        )
    return matches[0]


@functools.lru_cache(maxsize=64)
def _definitions(file: str, _modified: int) -> dict[str, list[CodeType]]:
    return closures.definitions(file)


def _assigned_outside(code: CodeType, variables: set[str]) -> Iterator[str]:
    """Yields those of a function's captured variables that it, or a function in it, assigns."""
    for step in instructions(code):
        if step.opname in ("STORE_DEREF", "DELETE_DEREF") and step.argval in variables:
            yield step.argval
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _assigned_outside(inner, variables & set(inner.co_freevars))

"""Tenant variables: their placeholder, and the search for those that a task function reads by itself.

As an argument or in a field, a variable is a placeholder like a parameter. A task can also call `berth.var`,
or use a global variable that its module has set with it. The task then needs the value in its environment, so
`read_by` finds those names when the job is applied.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from types import FunctionType
from typing import Any, NoReturn

from .. import _context, _task
from .globals import Reach, parts
from .placeholders import Condition, Value, Variable, refuse

_NAME = re.compile(r"[A-Za-z0-9_-]{1,63}")
_USE = re.compile(r"\bberth\.var\b|\bimport berth as\b|\bfrom berth import (\([^)]*|.*)\bvar\b")


class TenantVariable(Variable):
    def __init__(self, name: str) -> None:
        if type(name) is not str or not _NAME.fullmatch(name):
            refuse(f"invalid variable name {name!r}: expected 1 to 63 letters, digits, `-` and `_`")
        super().__init__(f"vars.{name}", "text")
        self._key = name

    def _expression(self) -> str:
        # Called only to raise if a condition cannot test this value.
        super()._expression()
        return f"vars['{self._key}']"

    def _truth(self) -> Condition:
        refuse(
            f"{self._label} is text, so even `false` would be true; compare it, as in "
            f'`berth.var("{self._key}") == "true"`'
        )

    def _compare(self, operator: str, other: object) -> Condition:
        condition = super()._compare(operator, other)
        return _Comparison(condition._text, condition._label)

    def __bool__(self) -> NoReturn:
        _reject_branch(self)

    def _reject(self, *_: object, **__: object) -> NoReturn:
        if _context.recorder():
            super()._reject()
        if _context.call:
            refuse(_task.describe_missing_var(self._key))
        refuse(
            f"{self._label} is known only at run time; outside a job function, join it to text with `+`, or "
            f'write "${{{self._name}}}" in a field; to test a task, use the fixture `berth_vars`'
        )


class _Comparison(Condition):
    def __bool__(self) -> NoReturn:
        _reject_branch(self)


def _reject_branch(value: Condition | TenantVariable) -> NoReturn:
    if _context.recorder() or _context.call:
        value._reject()
    refuse(
        f"{value._label} is known only at run time, so a schedule or another setting of a job cannot depend "
        "on it; where the job must not run, pause it with `berth job pause`, and to choose tasks, use "
        "`with berth.if_(...):` in the job function"
    )


def is_used_in(source: str) -> bool:
    return bool(_USE.search(source))


def read_by(task: Any) -> set[str]:
    """Returns the variables that a task function can read, in its body or through the project's code."""
    reach = Reach([task])
    # The task's own defaults are sent as arguments.
    helpers = [function for function in reach.functions if function is not task]
    defaults = parts([[function.__defaults__, function.__kwdefaults__] for function in helpers])

    values: list[Any] = [*reach.objects.values(), *defaults]
    leaves = (leaf for value in values if issubclass(type(value), Value) for leaf in value._leaves())
    names = {leaf._key for leaf in leaves if isinstance(leaf, TenantVariable)}
    for function, body in reach.functions.items():
        names.update(_names_in_calls(function, body))
    return names


def _names_in_calls(function: FunctionType, body: list[ast.AST]) -> Iterator[str]:
    """Yields the arguments of `berth.var` that are literals or global constants."""
    for call in (node for statement in body for node in ast.walk(statement)):
        if not isinstance(call, ast.Call) or not _is_var(call.func, function.__globals__):
            continue

        for argument in [*call.args, *(keyword.value for keyword in call.keywords)]:
            is_global = isinstance(argument, ast.Name) and argument.id not in function.__code__.co_varnames
            name = getattr(argument, "value", None)
            if is_global:
                name = function.__globals__.get(ast.unparse(argument))
            if type(name) is str:
                yield TenantVariable(name)._key


def _is_var(callee: ast.expr, module: dict[str, Any]) -> bool:
    if isinstance(callee, ast.Name):
        return module.get(callee.id) is _task.var
    if not isinstance(callee, ast.Attribute) or callee.attr != "var":
        return False

    # A function can import the package by itself.
    owner = ast.unparse(callee.value)
    return owner == "berth" or module.get(owner) is sys.modules["berth"]

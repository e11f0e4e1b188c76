"""Calls a task function as a plain function, as a test does, with values in place of its placeholders.

A value of the previous success is its default, and a tenant's variable comes from the fixture `berth_vars`.
Any other placeholder stays one.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from .. import _context, _project
from .._runtime import derived
from .call import signature_of
from .placeholders import Computed, Value
from .previous import Previous
from .variables import TenantVariable

_DEPTH_MAX = 4
"""How deep lists, tuples and dicts are searched for placeholders. They may contain themselves."""


def call(function: Any, args: Sequence[object], kwargs: Mapping[str, Any]) -> Any:
    signature = signature_of(function, follow_wrapped=not inspect.isfunction(function))
    given = signature.bind(*args, **kwargs).arguments
    keywords = {name: _resolve_argument(value) for name, value in kwargs.items()}
    for name, param in signature.parameters.items():
        if name in given or param.kind is param.POSITIONAL_ONLY:
            continue
        if (default := _resolve(param.default)) is not param.default:
            keywords[name] = default

    with _resolved_globals():
        result = function(*map(_resolve_argument, args), **keywords)
    return _await(result) if inspect.iscoroutine(result) and _context.variables else result


async def _await(coroutine: Any) -> Any:
    with _resolved_globals():
        return await coroutine


@contextmanager
def _resolved_globals() -> Iterator[None]:
    """Replaces global variables only for the call, so that a job that is defined later gets placeholders."""
    replaced = []
    for module in _project.own_modules() if _context.variables else ():
        for name, value in list(module.items()):
            if not name.startswith("__") and (resolved := _resolve(value)) is not value:
                replaced.append((module, name, value))
                module[name] = resolved
    try:
        yield
    finally:
        for module, name, value in replaced:
            module[name] = value


def _resolve_argument(value: Any) -> Any:
    """An argument can be large, so it is not searched."""
    return _resolve(value, _DEPTH_MAX)


def _resolve(value: Any, depth: int = 0) -> Any:
    """Returns the value itself if it contains nothing to replace."""
    if issubclass(type(value), Value):
        return _evaluate(value) if all(map(_is_known, value._leaves())) else value
    if type(value) not in (list, tuple, dict) or depth == _DEPTH_MAX:
        return value

    items = list(value.values() if type(value) is dict else value)
    resolved = [_resolve(item, depth + 1) for item in items]
    if all(new is old for new, old in zip(resolved, items)):
        return value
    return dict(zip(value, resolved)) if type(value) is dict else type(value)(resolved)


def _is_known(leaf: Value) -> bool:
    if isinstance(leaf, Previous):
        return not isinstance(leaf._default, Value) or all(map(_is_known, leaf._default._leaves()))
    return isinstance(leaf, TenantVariable) and leaf._key in (_context.variables or {})


def _evaluate(value: Any) -> Any:
    if isinstance(value, Computed):
        whole = derived.compute(value._operation, *map(_resolve, value._operands))
    elif isinstance(value, Previous):
        whole = _resolve(value._default)
    else:
        whole = (_context.variables or {})[value._key]
    return derived.select(whole, _resolve(list(value._path)), value._label)

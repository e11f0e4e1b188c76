"""Refuses a change that the job function makes to global state, because each task imports its module anew.

- `Globals` compares the project's own data, the libraries' objects that tasks use, and global settings.
- `Reach` finds the functions and the global variables that a task can use.
"""

from __future__ import annotations

import ast
import functools
import hashlib
import inspect
import linecache
import logging
import os
import random
import re
import sys
import types
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from enum import Enum
from pathlib import Path
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any

from .. import _project
from .._decorators import TaskFunction, _Decorated
from .._values import DICT_TYPES
from .ambient import around_imports, place_of
from .placeholders import Placeholder
from .source import definitions, instructions, walk_code

CACHED_FUNCTION = type(functools.cache(print))
_PARTS_PER_CALL_MAX = 5000
"""Global variables with more parts than this are compared only once, instead of at each call of a task."""
_STATE_PARTS_MAX = 20_000
_SCALARS = (str, bytes, float, bool, type(None))
_OPAQUE = (
    ModuleType,
    _Decorated,
    Placeholder,
    logging.Logger,
    logging.LoggerAdapter,
    logging.Handler,
    type(os.environ),
)
"""What says nothing about a task's result, or is compared on its own."""
_USAGE = re.compile("cache|cookies")
"""The attributes of libraries' objects that change with their use."""
_SETTINGS: dict[str, tuple[str, Callable[[Any], object]]] = {
    "calendar": ("calendar.firstweekday()", lambda calendar: calendar.firstweekday()),
    "decimal": ("decimal.getcontext()", lambda decimal: _describe(decimal.getcontext())),
    "locale": ("locale.setlocale()", lambda locale: locale.setlocale(locale.LC_ALL)),
    "numpy": ("numpy.geterr()", lambda numpy: numpy.geterr()),
    "os": ("os.getcwd()", lambda os: os.getcwd()),
    "pandas": ("pandas.options", lambda pandas: repr({**pandas.options.d, "display": None})),
    "socket": ("socket.getdefaulttimeout()", lambda socket: socket.getdefaulttimeout()),
}
"""The process-wide settings that can change a result, by their module."""


class Globals:
    """The global variables of the project's modules, and the process's settings, after their import."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._environment = dict(os.environ)
        self._modules: list[tuple[dict[str, Any], dict[str, list[object]]]] = []
        self._size = 0
        self._settings: dict[str, tuple[Callable[[], object], object]] = {}
        """By name, the function that reads a setting, and its first value."""
        self._objects: list[tuple[str, object, object, dict[str, str]]] = []
        """What `parts` cannot see: a name, what a task must use for it to matter, a value and its `state`."""
        self._cached: set[int] = set()
        self._tasks: set[object] = set()

        for name in _SETTINGS.keys() & sys.modules.keys():
            self._add_setting(*_SETTINGS[name], sys.modules[name])
        for module in _project.own_modules():
            self._add(module)

    def _add(self, module: dict[str, Any]) -> None:
        if not (file := _project.file_of(module)) or not file.is_relative_to(self._root):
            return

        variables = _variables(module)
        self._modules.append((module, variables))
        self._size += sum(map(len, variables.values()))
        for name, held in variables.items():
            if any(map(_is_library_object, held)):
                self._objects.append((f"{module['__name__']}.{name}", held[0], held[0], state(held[0])))

        # Some libraries are configured by an assignment, as in `stripe.api_version = ...`.
        for owner, name in re.findall(r"^\s+(\w+)\.(\w+) = ", "".join(linecache.getlines(str(file))), re.M):
            if type(library := module.get(owner)) is ModuleType and library is not sys:
                self._add_setting(f"{owner}.{name}", lambda it, name=name: vars(it).get(name), library)  # type: ignore[misc]

    def _add_setting(self, name: str, read: Callable[[Any], object], module: ModuleType) -> None:
        self._settings.setdefault(name, (functools.partial(read, module), read(module)))

    def following_imports(self) -> AbstractContextManager[None]:
        """Adds the modules that the job function imports. Libraries often set environment variables then."""
        return around_imports(self._importing)

    @contextmanager
    def _importing(self, module: ModuleType) -> Iterator[None]:
        before = dict(os.environ)
        settings = {name: read() for name, (read, _) in self._settings.items()}
        yield
        self._environment.update(os.environ.items() - before.items())
        for name, value in settings.items():
            if (read := self._settings[name][0])() != value:
                self._settings[name] = (read, read())

        if module.__name__ in _SETTINGS:
            self._add_setting(*_SETTINGS[module.__name__], module)
        if _project.is_own(getattr(module, "__file__", None) or ""):
            self._add(vars(module))

    def call_cached(self, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Calls a function of `functools.cache`, whose result is as global as a variable."""
        result = function(*args, **kwargs)
        if id(result) not in self._cached:
            self._cached.add(id(result))
            self._objects.append((f"{function.__name__}()", function, result, state(result)))
        return result

    def find_change(self, task: object = None) -> str | None:
        """Returns the name of something that has changed, at the call of a task or else at the job's end."""
        if dict(os.environ) != self._environment:
            return "os.environ"
        for name, (read, first) in self._settings.items():
            if (value := read()) is not first and value != first:
                return name

        is_new = task not in self._tasks
        self._tasks.add(task)
        if (
            is_new
            and self._objects
            and (changed := self._find_changed_object([task] if task else self._tasks))
        ):
            return changed
        if self._size > _PARTS_PER_CALL_MAX and task:
            return None

        for module, before in self._modules:
            after = _variables(module)
            for name in sorted({*before, *after}):
                old, new = before.get(name, []), after.get(name, [])
                # What a lazy import has loaded is compared as part of the module that defines it.
                if old and old[0] is not module.get(name) and is_same_binding(old[0], module.get(name)):
                    continue
                if len(old) != len(new) or not all(map(_is_same, old, new)):
                    return f"{module['__name__']}.{name}"
        return None

    def _find_changed_object(self, tasks: Iterable[object]) -> str | None:
        used = Reach(tasks).values
        for name, owner, value, first in self._objects:
            if id(owner) in used and state(value) != first:
                return name
        return None


def is_same_binding(old: object, new: object) -> bool:
    """Tests whether a variable is unchanged. Using a lazy import replaces it with its target (PEP 810)."""
    if sys.version_info >= (3, 15) and old is not new and type(old) is types.LazyImportType:
        return old.resolve() is new
    return old is new


def _is_same(old: object, new: object) -> bool:
    return old is new or (type(old) is type(new) and type(old) in (str, int, float) and old == new)


def _variables(module: dict[str, Any]) -> dict[str, list[object]]:
    return {
        name: list(parts(value))
        for name, value in list(module.items())
        if not name.startswith("__") and type(value) is not ModuleType
    }


def parts(value: object) -> Iterator[object]:
    """Yields a value and all that it holds, through containers and the instances of the project's classes."""
    seen = set()
    pending = [value]
    while pending:
        part = pending.pop()
        yield part
        if type(part) not in (str, int, float, FunctionType) and id(part) not in seen:
            seen.add(id(part))
            members = _members(part)
            yield len(members)
            pending += members


def _members(value: Any) -> list[object]:
    # `isinstance` would consult `__class__`, which placeholders and lazy proxies define.
    kind = type(value)
    for base in DICT_TYPES:
        if issubclass(kind, base):
            return [*base.keys(value), *base.values(value)]
    if issubclass(kind, (list, tuple, set, frozenset, deque)):
        return list(value)

    owner = value if issubclass(kind, type) else kind
    if not (_is_own_class(owner) or kind in (SimpleNamespace, Namespace)) or issubclass(owner, Enum):
        return []

    attributes = dict(getattr(value, "__dict__", {}))
    for base in kind.__mro__ if value is not owner else ():
        slots = [name for name, slot in vars(base).items() if type(slot) is MemberDescriptorType]
        attributes.update((name, getattr(value, name, None)) for name in slots)

    members: list[object] = []
    for name, member in attributes.items():
        is_cache = type(vars(owner).get(name)) is functools.cached_property and value is not owner
        if not is_cache and not name.startswith("__"):
            members += [name, member]
    return members


def _is_own_class(kind: type) -> bool:
    return _project.is_own(getattr(sys.modules.get(kind.__module__), "__file__", None) or "")


def _is_library_object(value: object) -> bool:
    kind = type(value)
    plain: Any = (*_SCALARS, *_OPAQUE, *DICT_TYPES, int, list, tuple, set, frozenset, type, FunctionType)
    return not issubclass(kind, plain) and not _is_own_class(kind)


def state(value: object, is_deep: bool = False) -> dict[str, str]:
    """Describes each part of a value by its path, in a way that can be compared between processes.

    The private attributes of a library's object, and the objects inside it, change whenever it is used. They
    count only if it is a mapping, or with `is_deep`.
    """
    found: dict[str, str] = {}
    seen: dict[int, object] = {}
    pending = deque([("", value, is_deep, False)])
    while pending and len(found) < _STATE_PARTS_MAX:
        path, part, is_deep, is_inside = pending.popleft()
        found[path] = _describe(part)
        is_library = _is_library_object(part)
        is_deep = is_deep or (is_library and Mapping in type(part).__mro__)
        if type(part) in (*_SCALARS, int) or id(part) in seen or (is_library and is_inside and not is_deep):
            continue

        seen[id(part)] = part
        for name, member in _attributes(part, is_public=is_library and not is_deep):
            pending.append((f"{path}/{name}", member, is_deep, is_inside or is_library))
    return found


def _describe(value: Any) -> str:
    """Describes a value apart from its `_attributes`."""
    kind = type(value)
    if kind is int:
        return hex(value)
    if kind is FunctionType:
        return str(place_of(value.__code__))
    if issubclass(kind, type):
        return str(value.__qualname__)
    if issubclass(kind, (set, frozenset)):
        return str(sorted(map(_describe, value)))
    if issubclass(kind, (*DICT_TYPES, list, tuple, deque)):
        return f"{kind.__name__} of {len(value)}"

    # This runs a library's code, for which nothing is known about the object's condition.
    with suppress(Exception):
        if kind.__module__.startswith("pandas") and hasattr(kind, "to_numpy"):
            rows = sys.modules["pandas"].util.hash_pandas_object(value).to_numpy()
            return f"{_describe(rows)} {list(getattr(value, 'columns', ()))}"
        if kind.__name__ == "ndarray":
            return hashlib.sha256(value.tobytes()).hexdigest()
        if kind is random.Random:
            return str(hash(value.getstate()[1]))
        if kind.__module__ == "numpy.random._generator":
            return str(value.bit_generator.state)

        is_value = kind.__hash__ is not None and kind.__eq__ is not object.__eq__  # type: ignore[comparison-overlap]
        is_compiled = not kind.__dictoffset__ and not hasattr(kind, "__slots__")
        if (is_value or is_compiled or issubclass(kind, Enum)) and not issubclass(kind, _OPAQUE):
            return (
                re.sub(r" at 0x\w+|flags=\[.*?\]", "", repr(value))
                if is_compiled and not is_value
                else repr(value)
            )
    return kind.__name__


def _attributes(value: Any, is_public: bool) -> list[tuple[str, object]]:
    """Returns the items or attributes of a value, each with a name."""
    kind = type(value)
    if issubclass(kind, (*_OPAQUE, Enum, os.PathLike)) or kind.__module__.startswith(("pandas", "numpy")):
        return []
    for base in DICT_TYPES:
        if issubclass(kind, base):
            return [(_describe(key), item) for key, item in base.items(value)]
    if issubclass(kind, (list, tuple, deque)):
        return [(str(index), item) for index, item in enumerate(value)]
    if kind is ContextVar:
        return [("", value.get(None))]
    if kind is functools.partial:
        return [("", [value.func, value.args, value.keywords])]
    if kind is FunctionType:
        is_own = _project.is_own(value.__code__.co_filename)
        return [("", [value.__defaults__, value.__kwdefaults__, _captured(value)])] if is_own else []

    owner = value if issubclass(kind, type) else kind
    attributes: dict[str, object] = {}
    for base in reversed(owner.__mro__):
        for name, member in vars(base).items():
            is_field = type(member) is MemberDescriptorType or (type(member) is property and member.fset)
            if is_field and value is not owner:
                with suppress(Exception):
                    attributes[name] = getattr(value, name)
            elif _is_own_class(base) and not hasattr(type(member), "__get__"):
                attributes[name] = member
    if value is not owner:
        attributes.update(_own_attributes(value))

    def counts(name: str) -> bool:
        is_lazy = type(getattr(owner, name, None)) is functools.cached_property
        return not (
            is_lazy or name.startswith("_" if is_public else "__") or (is_public and _USAGE.search(name))
        )

    return [(name, member) for name, member in attributes.items() if type(name) is str and counts(name)]


def _own_attributes(value: object) -> dict[str, Any]:
    # `vars` would wake a lazy proxy.
    try:
        return dict(type(value).__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):
        return {}


def _captured(function: FunctionType) -> list[object]:
    values = []
    for cell in function.__closure__ or ():
        with suppress(ValueError):
            values.append(cell.cell_contents)
    return values


class Reach:
    """What some functions can use, by the names in their source and in the functions that they name."""

    def __init__(self, functions: Iterable[object], enters_tasks: bool = True) -> None:
        self.paths: dict[tuple[Any, ...], tuple[str, int]] = {}
        """The file and line that use each path: a module's name, a variable, and its attributes or keys."""
        self.values: set[int] = set()
        """The identities of the values along those paths."""
        self.functions: dict[FunctionType, list[ast.AST]] = {}
        """The project's functions, with the statements of their bodies."""
        self.objects: dict[int, Any] = {}
        """All that the paths lead to, and what that holds, by identity."""

        pending = list(functions)
        while pending:
            value: Any = pending.pop()
            kind = type(value)
            if (
                id(value) in self.objects
                or kind in (*_SCALARS, int)
                or (issubclass(kind, TaskFunction) and not enters_tasks)
            ):
                continue
            self.objects[id(value)] = value

            pending += [*_members(value), _own_attributes(value).get("__wrapped__")]
            if kind is FunctionType and _project.is_own(value.__code__.co_filename):
                pending += [*self._add(value), *_captured(value)]
            elif kind in (staticmethod, classmethod, types.MethodType):
                pending.append(value.__func__)
            elif kind in (functools.partial, functools.cached_property):
                pending.append(value.func)
            elif kind is property:
                pending.append(value.fget)
            elif type(vars(kind).get("default_factory")) is MemberDescriptorType:
                # A field of a dataclass or a model.
                pending.append(getattr(value, "default_factory", None))
            else:
                bases = filter(_is_own_class, (value if issubclass(kind, type) else kind).__mro__)
                pending += [member for base in bases for member in vars(base).values()]

    def _add(self, function: FunctionType) -> Iterator[object]:
        """Notes the paths that a function names, and yields their values."""
        code = function.__code__
        bodies = (node.body if isinstance(node.body, list) else [node.body] for node in definitions(code))
        body = self.functions[function] = [statement for statements in bodies for statement in statements]
        nodes = [node for statement in body for node in ast.walk(statement)]

        roots: dict[str, tuple[Any, ...]] = {
            name: (function.__globals__["__name__"], name) for name in _global_names(code)
        }
        for node in nodes:
            if isinstance(node, ast.Import):
                names = ((alias.asname, alias.name, alias.name.partition(".")[0]) for alias in node.names)
                roots.update((alias or top, (name if alias else top,)) for alias, name, top in names)
            elif isinstance(node, ast.ImportFrom):
                package = (function.__globals__.get("__package__") or "").rsplit(".", max(node.level - 1, 0))[
                    0
                ]
                module = ".".join(filter(None, [package if node.level else "", node.module]))
                roots.update((alias.asname or alias.name, (module, alias.name)) for alias in node.names)

        # `ast.walk` yields `a.b.c` before `a.b`, which then needs no path of its own.
        inner: set[ast.AST] = set()
        for node in nodes:
            steps = []
            while node not in inner and (step := _step(node)):
                inner.add(node)
                node = step[0]
                steps.append(step[1])
            if isinstance(node, ast.Name) and node not in inner and node.id in roots:
                inner.add(node)
                path = (*roots[node.id], *reversed(steps))
                values = follow(path)
                self.values.update(map(id, values))
                if values and type(values[-1]) is not ModuleType:
                    self.paths.setdefault(path[: len(values)], (code.co_filename, node.lineno))
                    yield values[-1]


def _step(node: ast.AST) -> tuple[ast.AST, object] | None:
    """Splits `a.b`, `a["b"]` or `a.get("b")` into `a` and `b`."""
    if isinstance(node, ast.Attribute):
        return node.value, node.attr

    key: ast.AST | None = None
    if isinstance(node, ast.Subscript):
        owner, key = node.value, node.slice
    elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "get":
        owner, key = node.func.value, next(iter(node.args), None)
    return (owner, key.value) if isinstance(key, ast.Constant) and type(key.value) in (str, int) else None


def follow(path: Iterable[Any]) -> list[object]:
    """Returns the values along a path of `Reach`, as far as it leads through the project's stored data."""
    values: list[object] = []
    members: Mapping[Any, object] = sys.modules
    for step in path:
        if step in members:
            value: Any = members[step]
        elif values and type(method := inspect.getattr_static(values[-1], str(step), None)) is staticmethod:
            # Unlike other methods, it does not receive its owner.
            value = method.__func__
        else:
            break
        if type(value).__name__ == "lazy_import":
            value = value.resolve()
        values.append(value)

        if type(value) is ModuleType:
            members = vars(value) if _project.is_own(getattr(value, "__file__", None) or "") else {}
        elif issubclass(type(value), DICT_TYPES):
            members = value
        else:
            members = {} if _is_library_object(value) else dict(_attributes(value, is_public=False))
    return values


def globals_read(function: Any) -> list[tuple[dict[str, Any], str, object]]:
    """Returns the module, name and present value of the global variables that a function may read.

    That includes those of the project's functions that it names.
    """
    found = []
    seen = set()
    pending = [function]
    while pending:
        function = pending.pop()
        if issubclass(type(function), _Decorated):
            function = function.__wrapped__
        if type(function) is not FunctionType or function in seen:
            continue
        seen.add(function)

        pending.append(vars(function).get("__wrapped__"))
        if _project.is_own(function.__code__.co_filename):
            module = function.__globals__
            names = [name for name in _global_names(function.__code__) if name in module]
            found += [(module, name, module[name]) for name in names]
            pending += [module[name] for name in names]
    return found


@functools.lru_cache(maxsize=1024)
def _global_names(code: CodeType) -> list[str]:
    steps = (step for inner in walk_code(code) for step in instructions(inner))
    return sorted({step.argval for step in steps if step.opname == "LOAD_GLOBAL"})

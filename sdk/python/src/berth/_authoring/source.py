"""Static checks for code that does not do what it seems to in a job function.

A job function runs when the job is applied, and not for each run. This module reads the syntax trees of the
project's files, and executes nothing. It has three entry points:

- `frozen_values` warns of expressions such as `datetime.now()`, whose value would be the same in every run.
  It follows the job function's names to their assignments and into the helpers that it calls, but not into
  task functions, which do execute in each run.
- `find_try` detects a task that is called inside `try`, which could never catch the task's failure.
- `find_condition` recovers the Python text of a condition, for display.
"""

from __future__ import annotations

import ast
import functools
import re
import sys
from collections.abc import Iterator
from importlib.util import resolve_name
from pathlib import Path
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any

from .._project import is_installed

_CLOCK = "the clock; use `berth.RUN_DATE` for the date of each run, or read the clock in a task"
_RANDOM = "a random value; make it in a task, or use `${run.id}`"
_ENVIRONMENT = "this machine's environment, and viewers can read the spec; use `secrets=` or a parameter"
_SOURCES = {
    r"(datetime|pendulum|arrow|pandas|django)\b.*\.(now|utcnow|today|yesterday|tomorrow)\(.*": _CLOCK,
    r"time\.(time|time_ns|localtime|gmtime|ctime)\(\)|time\.strftime\([^,]*\)": _CLOCK,
    r"(pandas|numpy)\.\w+\('(now|today)'.*": _CLOCK,
    r"(random|secrets|numpy\.random)\.(?!seed|(Random|default_rng)\([^)])\w+\(.*": _RANDOM,
    r"(uuid\.uuid[1467]|os\.urandom|tempfile\.(mk|Named|Temp)\w+)\(.*": _RANDOM,
    r"os\.(environ|getenv\(.*|path\.expandvars\(.*)|pydantic\w*\.BaseSettings": _ENVIRONMENT,
    r"(dotenv\.dotenv_values|decouple\.config|environs\.Env)\(.*": _ENVIRONMENT,
}
"""Patterns for a name, or for a call with its arguments, after imports have been resolved."""
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_MUTATORS = ("add", "append", "extend", "insert", "setdefault", "update")
_DEPTH_MAX = 8
"""How many imports and constructors a name is followed through."""


class _Scope:
    """A module, class or function, with the statements that bind each of its names."""

    def __init__(self, node: ast.AST, module: dict[str, Any], outer: _Scope | None = None) -> None:
        self.node = node
        self.module = module
        self._outer = outer
        self.bindings: dict[str, list[ast.AST]] = {}
        self.imports: dict[str, str] = {}
        self._added: list[tuple[str, ast.Call]] = []

        # Nested functions and classes have scopes of their own.
        pending = list(ast.iter_child_nodes(node))
        while pending:
            child = pending.pop()
            self._bind(child)
            if not isinstance(child, (*_DEFINITIONS, ast.Lambda)):
                pending += ast.iter_child_nodes(child)

        # A call such as `dates.append(x)` makes `x` part of the value of `dates`.
        for name, call in self._added:
            self.bindings.get(name, []).extend([*call.args, *call.keywords])

    def _bind(self, node: ast.AST) -> None:
        if isinstance(node, ast.Import):
            for alias in node.names:
                if alias.asname:
                    self.imports[alias.asname] = alias.name
                else:
                    # `import a.b` binds only `a`.
                    package = alias.name.split(".")[0]
                    self.imports[package] = package
        elif isinstance(node, ast.ImportFrom) and (self.module.get("__package__") or not node.level):
            base = resolve_name("." * node.level + (node.module or ""), self.module.get("__package__"))
            self.imports.update((alias.asname or alias.name, f"{base}.{alias.name}") for alias in node.names)
        elif isinstance(node, (*_DEFINITIONS, ast.arg)):
            self.bindings.setdefault(node.arg if isinstance(node, ast.arg) else node.name, []).append(node)
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", None) in _MUTATORS:
            self._added.append((re.split(r"\W", ast.unparse(node.func))[0], node))
        elif isinstance(node, (ast.Assign, ast.AnnAssign, ast.AugAssign, ast.For)):
            value = node.iter if isinstance(node, ast.For) else node.value
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                for name in (name for name in ast.walk(target) if isinstance(name, ast.Name)):
                    self.bindings.setdefault(name.id, []).extend([value] if value else [])

    def find(self, name: str) -> _Scope | None:
        if name in self.bindings or name in self.imports:
            return self
        return self._outer.find(name) if self._outer else None


def frozen_values(function: Any, root: Path) -> list[str]:
    """Warns of the clocks, random values and environment variables that a job function reads or refers to."""
    search = _Search()
    module = function.__globals__
    if tree := _tree(module.get("__file__")):
        scope = _Scope(tree, module)
        line = function.__code__.co_firstlineno

        # A breadth-first walk visits the functions around the job function first.
        for node in ast.walk(tree):
            if isinstance(node, _DEFINITIONS) and _first_line(node) <= line <= (node.end_lineno or 0):
                if _first_line(node) == line:
                    search.enter(node, scope)
                    break
                scope = _Scope(node, module, scope)

    return [
        f"{file.relative_to(root) if file.is_relative_to(root) else file}:{line}: `{code}` is evaluated "
        f"once, when the job is applied, so every run gets the same value from {source}"
        for (file, line, source), code in sorted(search.found.items())
    ]


def _passed_values(parameter: ast.arg, scope: _Scope) -> Iterator[tuple[ast.AST, _Scope]]:
    """Yields what was passed for a parameter of a function that is running, such as a factory of jobs."""
    function: Any = scope.node
    for frame, _ in walk_stack(sys._getframe()):
        is_running = frame.f_globals is scope.module and frame.f_code.co_firstlineno == _first_line(function)
        if not is_running or not (caller := frame.f_back) or not (tree := _tree(caller.f_code.co_filename)):
            continue

        home = _Scope(tree, caller.f_globals)
        for node in ast.walk(tree):
            if not getattr(node, "lineno", 0) <= caller.f_lineno <= getattr(node, "end_lineno", 0):
                continue
            if isinstance(node, _DEFINITIONS):
                home = _Scope(node, caller.f_globals, home)
            elif isinstance(node, ast.Call) and _qualified(node.func, home).endswith(f".{function.name}"):
                yield from ((value, home) for value in _arguments_for(parameter, function.args, node))


def _arguments_for(parameter: ast.arg, signature: ast.arguments, call: ast.Call) -> list[ast.expr]:
    """Returns the expressions in a call that may supply a parameter, including any `**mapping`."""
    positional = [one for one in signature.posonlyargs + signature.args if one.arg not in ("self", "cls")]
    if parameter is signature.vararg:
        return call.args[len(positional) :]

    values = call.args[positional.index(parameter) :][:1] if parameter in positional else []
    takes_all = parameter is signature.kwarg
    return values or [one.value for one in call.keywords if takes_all or one.arg in (parameter.arg, None)]


class _Search:
    """A traversal of the code that a job function evaluates.

    `found` maps the file, line and advice of each match of `_SOURCES` to the matching code.
    """

    def __init__(self) -> None:
        self.found: dict[tuple[Path, int, str], str] = {}
        self._seen: set[tuple[ast.AST, bool]] = set()

    def enter(self, node: Any, scope: _Scope) -> None:
        """Visits a function that is called, or a class that is instantiated."""
        inner = _Scope(node, scope.module, scope)
        for part in [*node.decorator_list, *(node.bases if isinstance(node, ast.ClassDef) else [node.args])]:
            self._visit(part, scope)
        for statement in node.body:
            is_constructor = getattr(statement, "name", "") in ("__init__", "__post_init__")
            self._visit(statement, inner, is_constructor)

    def _visit(self, node: ast.AST, scope: _Scope, is_called: bool = False) -> None:
        """Searches a node and the definitions that it refers to.

        `is_called` says that the node was reached through a call, so that the body of a function runs too.
        """
        if (node, is_called) in self._seen or isinstance(node, ast.Lambda):
            return
        self._seen.add((node, is_called))

        if isinstance(node, _DEFINITIONS):
            decorators = [self._visit_decorator(decorator, scope) for decorator in node.decorator_list]
            # The body of a task runs on a node. Any decorator but the known ones may make a task.
            is_plain = all(
                re.match(r"berth\.group|functools|dataclass|contextlib|\w+method", d) for d in decorators
            )
            if is_plain and (is_called or "berth.group" in decorators):
                self.enter(node, scope)
            return

        if isinstance(node, ast.arg) and node in scope.bindings.get(node.arg, []):
            for value, home in _passed_values(node, scope):
                self._visit(value, home)

        if isinstance(node, ast.keyword) and node.arg in ("default_factory", "factory"):
            factory = node.value
            self._visit(factory.body if isinstance(factory, ast.Lambda) else ast.Call(factory, [], []), scope)

        target = node.func if isinstance(node, ast.Call) else node
        if isinstance(target, (ast.Name, ast.Attribute)):
            name = _qualified(target, scope)
            arguments = f"({', '.join(map(ast.unparse, node.args))})" if isinstance(node, ast.Call) else ""
            for pattern, source in _SOURCES.items():
                if re.fullmatch(pattern, name + arguments):
                    file = Path(scope.module["__file__"]).resolve()
                    self.found[file, target.lineno, source] = ast.unparse(node)

            for definition, home in _definitions(ast.unparse(target).split("."), scope):
                self._visit(definition, home, isinstance(node, ast.Call))
                # For `config.NAME`, only that member matters. Mark `config` as seen, so that the loop below
                # does not search the whole object.
                self._seen.update((part, False) for part in ast.walk(target))

        for child in ast.iter_child_nodes(node):
            self._visit(child, scope)

    def _visit_decorator(self, decorator: ast.expr, scope: _Scope) -> str:
        self._visit(decorator, scope)
        return _qualified(decorator.func if isinstance(decorator, ast.Call) else decorator, scope)


def _qualified(node: ast.expr, scope: _Scope) -> str:
    """Returns a dotted name with its first part replaced by what that was imported as."""
    first, dot, rest = ast.unparse(node).partition(".")
    home = scope.find(first)
    if home:
        first = home.imports.get(first, f"<local>.{first}")
    return first + dot + rest


def _definitions(path: list[str], scope: _Scope, depth: int = 0) -> Iterator[tuple[ast.AST, _Scope]]:
    """Yields the statements that bind a dotted name, through imports and classes of the project."""
    home = scope.find(path[0])
    if not home or depth > _DEPTH_MAX:
        return

    if path[0] in home.imports:
        path = home.imports[path[0]].split(".") + path[1:]
        # Continue in the module that has the longest prefix of the path as its name.
        for length in range(len(path) - 1, 0, -1):
            module = getattr(sys.modules.get(".".join(path[:length])), "__dict__", {})
            if tree := _tree(module.get("__file__")):
                yield from _definitions(path[length:], _Scope(tree, module), depth + 1)
                return
        return

    for node in home.bindings[path[0]]:
        if isinstance(node, ast.ClassDef) and path[1:]:
            members = _Scope(node, home.module, home)
            for member in members.bindings.get(path[1], []):
                yield member, members
                yield from ((base, home) for base in node.bases)
        elif isinstance(node, ast.Call) and path[1:]:
            # This may be a member of an instance, whose constructor's arguments may set it.
            for found in _definitions([*ast.unparse(node.func).split("."), *path[1:]], home, depth + 1):
                yield found
                yield from ((argument, home) for argument in [*node.args, *node.keywords])
        elif not path[1:]:
            yield node, home


def find_try(outermost: FrameType) -> str | None:
    """Returns the file and line at which the calls since `outermost` are inside a `try` statement."""
    frame: FrameType | None = sys._getframe()
    while frame and frame is not outermost:
        is_own = frame.f_globals.get("__name__", "").startswith("berth.")
        if not is_own and frame.f_lineno in _lines_in_try(frame.f_code):
            return f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
        frame = frame.f_back
    return None


def find_condition() -> str | None:
    """Returns the argument of the `if_` on the line that called the SDK, if there is exactly one."""
    for frame, line in walk_stack(sys._getframe()):
        if frame.f_globals.get("__name__", "").partition(".")[0] not in ("berth", "contextlib"):
            conditions = _conditions(_tree(frame.f_code.co_filename))
            found = [text for lines, text in conditions if line in lines]
            return found[0] if len(found) == 1 else None
    return None


@functools.lru_cache(maxsize=64)
def _conditions(tree: ast.Module | None) -> list[tuple[range, str]]:
    found = []
    for node in ast.walk(tree) if tree else ():
        if isinstance(node, ast.Call):
            values = [keyword.value for keyword in node.keywords if keyword.arg == "if_"]
            if getattr(node.func, "attr", getattr(node.func, "id", None)) == "if_":
                values += node.args
            lines = range(node.lineno, (node.end_lineno or 0) + 1)
            found += [(lines, ast.unparse(value)) for value in values]
    return found


@functools.lru_cache(maxsize=64)
def _lines_in_try(code: CodeType) -> set[int]:
    """Returns the lines of the code's file that are in a `try`, `finally` or `with suppress(...)` block."""
    tree = _tree(code.co_filename)
    lines: set[int] = set()
    for node in ast.walk(tree) if tree else ():
        statements = []
        if type(node).__name__ in ("Try", "TryStar"):
            statements = [*vars(node)["body"], *vars(node)["finalbody"]]
        elif isinstance(node, ast.With) and any("suppress(" in ast.unparse(item) for item in node.items):
            statements = node.body

        # A function that is merely defined there can be called from elsewhere.
        if isinstance(node, _DEFINITIONS):
            lines -= set(range(node.lineno, (node.end_lineno or 0) + 1))
        for statement in statements:
            lines.update(range(statement.lineno, (statement.end_lineno or 0) + 1))
    return lines


def _first_line(node: Any) -> int:
    return int(min(part.lineno for part in [node, *node.decorator_list]))


def _tree(file: str | None) -> ast.Module | None:
    """Parses a file of the user's."""
    path = Path(file or "")
    if path.suffix != ".py" or is_installed(path) or not path.is_file():
        return None
    return _parse(path.read_bytes())


@functools.lru_cache(maxsize=64)
def _parse(source: bytes) -> ast.Module | None:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError):
        return None

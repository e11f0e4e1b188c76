"""Catches the uses of placeholders that Python offers no special method for.

While a job is recorded, its function and the helpers that it names run as recompiled copies, in which the
operands of `is`, `match`, `isinstance`, `type` and string operations are checked, and `a, b = f()` unpacks
a result. pytest rewrites `assert` in a similar way. A function whose source is unavailable or has changed
runs as it is.

A placeholder stands for a value that exists only at run time. It can reject `x + 1` through `__add__`, but
`x is None` would silently be false, and the job would record the wrong branch. `_Rewriter` therefore turns
that into `nullable(x, False) is None`, which raises for a placeholder and returns any other value unchanged.
"""

from __future__ import annotations

import ast
import functools
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from .. import _context
from .._decorators import GroupFunction
from .._errors import GraphError
from .._project import is_installed
from .placeholders import Handle, Placeholder, Value, is_template

_swapping = threading.RLock()
_TEXT_METHODS = {name for name in vars(str) if not name.startswith("_")} - {"join", "format", "format_map"}


def real(value: Any) -> Any:
    """Returns the value, or raises if it is a placeholder."""
    return value._reject() if isinstance(value, Placeholder) else value


def real_text(value: Any) -> Any:
    """Returns the value, or raises if it is a string with an unexpanded variable such as `${params.day}`."""
    if type(value) is str and _context.recorder() and is_template(value):
        raise GraphError(
            f"the text of {value!r} is known only at run time; pass it to a task function and use it there, "
            "or compare the parameter itself in `with berth.if_(...):`"
        )
    return value


def nullable(value: Any, may_be_task: bool) -> Any:
    """Checks the operand of `is None`."""
    is_task = isinstance(value, Handle) and not (isinstance(value, Value) and value._path)
    if isinstance(value, Placeholder) and not (may_be_task and is_task):
        raise GraphError(
            f"{value._label} is known only at run time; test it for None in a task function, or replace a "
            "default of None with the value to use, such as `()` for no upstream tasks"
        )
    return value


def unpack(value: Any, length: int) -> Any:
    """Splits a placeholder into one for each target of `a, b = value`. The length is checked at run time."""
    if not isinstance(value, Value):
        return value
    return [value._select("unpack", length, "")[index] for index in range(length)]


@contextmanager
def guarded(function: object) -> Iterator[None]:
    """Replaces the code of a function and its helpers with the checked code, until the block ends."""
    originals: dict[FunctionType, CodeType] = {}
    with _swapping:
        try:
            _swap(function, originals)
            yield
        finally:
            for swapped, code in originals.items():
                swapped.__code__ = code


def captured(function: Any) -> dict[str, Any]:
    """Returns the cells of a function's closure that have a value, by variable."""
    cells = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
        try:
            _ = cell.cell_contents
        except ValueError:
            continue
        cells[name] = cell
    return cells


def _swap(function: object, originals: dict[FunctionType, CodeType]) -> None:
    """Gives a function and its helpers their checked code, and records their own in `originals`."""
    if isinstance(function, functools.partial):
        function = function.func
    if isinstance(function, (MethodType, staticmethod, classmethod)):
        function = function.__func__
    if isinstance(function, GroupFunction):
        function = function.__wrapped__

    if type(function) is not FunctionType or function in originals:
        return
    code = function.__code__
    originals[function] = code

    file = Path(code.co_filename)
    if is_installed(file) or not file.is_file():
        return
    function.__code__ = _rewritten(code.co_filename, file.read_bytes()).get(code, code)

    # It may call the globals that it names, what it captures, and the members of their modules and classes.
    names = {name for inner in _walk(code) for name in inner.co_names}
    values = [*map(function.__globals__.get, names), *(c.cell_contents for c in captured(function).values())]
    values += [vars(value).get(name) for value in values if type(value) is ModuleType for name in names]
    classes = [value if isinstance(value, type) else type(value) for value in values]
    bases = {id(base): base for kind in classes for base in kind.__mro__}
    for value in values + [member for base in bases.values() for member in vars(base).values()]:
        _swap(value, originals)


def _walk(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk(constant)


@functools.lru_cache(maxsize=64)
def _rewritten(file: str, source: bytes) -> dict[CodeType, CodeType]:
    """Maps the code of each function in a file to its checked form."""
    try:
        tree = ast.parse(source, file)
    except (SyntaxError, ValueError):
        return {}

    # Compile the file with and without the checks, and pair the code objects by position. Code objects
    # compare by value, so a loaded function matches a key only if its source is unchanged.
    before = list(_walk(compile(tree, file, "exec", dont_inherit=True)))
    _Rewriter().visit(tree)
    after = list(_walk(compile(tree, file, "exec", dont_inherit=True)))
    return dict(zip(before, after)) if len(before) == len(after) else {}


def _through(function: str, operand: ast.expr, *constants: int) -> ast.expr:
    """Wraps an expression in a call of one of this module's checks."""
    if isinstance(operand, (ast.Constant, ast.Starred)):
        return operand

    # The call runs with the user's globals, which have no name for this module.
    text = f"__import__('sys').modules[{__name__!r}].{function}({', '.join(map(str, constants))})"
    call = ast.parse(text, mode="eval").body
    assert isinstance(call, ast.Call)
    for node in ast.walk(call):
        ast.copy_location(node, operand)
    call.args.insert(0, operand)
    return call


def _is_none(node: ast.AST | None) -> bool:
    return isinstance(node, ast.Constant) and node.value is None


class _Rewriter(ast.NodeVisitor):
    def __init__(self) -> None:
        self._optional: set[str] = set()
        """Variables that hold a task or `None`, as in `if previous is not None: previous >> step`."""

    def visit_FunctionDef(self, node: ast.FunctionDef) -> None:
        outer = self._optional
        self._optional = set()
        for inner in ast.walk(node):
            if isinstance(inner, (ast.Assign, ast.AnnAssign)) and _is_none(inner.value):
                targets = inner.targets if isinstance(inner, ast.Assign) else [inner.target]
                self._optional.update(map(ast.unparse, targets))
        self._optional -= {inner.arg for inner in ast.walk(node.args) if isinstance(inner, ast.arg)}

        self.generic_visit(node)
        self._optional = outer

    def visit_Compare(self, node: ast.Compare) -> None:
        may_be_task = ast.unparse(node.left) in self._optional
        self.generic_visit(node)

        is_identity = any(isinstance(operator, (ast.Is, ast.IsNot)) for operator in node.ops)
        if is_identity and all(map(_is_none, node.comparators)):
            node.left = _through("nullable", node.left, may_be_task)
        else:
            check = "real" if is_identity else "real_text"
            node.left, *node.comparators = (_through(check, side) for side in [node.left, *node.comparators])

    def visit_Match(self, node: ast.Match) -> None:
        self.generic_visit(node)
        if isinstance(node.subject, ast.Tuple):
            node.subject.elts = [_through("real_text", _through("real", part)) for part in node.subject.elts]
        node.subject = _through("real_text", _through("real", node.subject))

    def visit_Subscript(self, node: ast.Subscript) -> None:
        self.generic_visit(node)
        # Other subscripts may be annotations, whose text must not change.
        if isinstance(node.slice, ast.Slice) or isinstance(node.value, ast.JoinedStr):
            node.value = _through("real_text", node.value)

    def visit_Call(self, node: ast.Call) -> None:
        self.generic_visit(node)
        if isinstance(node.func, ast.Name) and node.func.id in ("isinstance", "type", "hasattr", "callable"):
            node.args[:1] = [_through("real", argument) for argument in node.args[:1]]
        elif isinstance(node.func, ast.Name) and node.func.id == "len":
            node.args = [_through("real_text", argument) for argument in node.args]
        elif isinstance(node.func, ast.Attribute) and node.func.attr in _TEXT_METHODS:
            # Trimming the margins of a multiline query or script is harmless.
            only_trims = node.func.attr.endswith("strip") and not node.args
            if not only_trims:
                node.func.value = _through("real_text", node.func.value)

    def visit_Assign(self, node: ast.Assign) -> None:
        self.generic_visit(node)
        target, *others = node.targets
        if others or not isinstance(target, (ast.Tuple, ast.List)):
            return
        if not any(isinstance(element, ast.Starred) for element in target.elts):
            node.value = _through("unpack", node.value, len(target.elts))

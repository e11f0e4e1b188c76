"""Hashes the code of a task function, so that a retry can tell whether the task was edited (ADR 196).

`Sources.digest` finds the function in its file's syntax tree, and follows each name that it reads to the
statements that bind the name, transitively and across the project's modules. Each statement is dumped as
text, called a part, and the digest is the hash of the sorted parts. If a task calls `tax()`, which reads
`RATE`, then editing `RATE = 0.2` changes the digest, but editing an unrelated function does not.

Comments, docstrings, annotations, formatting and positions are left out. The source is hashed instead of the
values, because a value such as `datetime.now()` differs with every import. Dynamic lookups such as `getattr`
are missed, but the retry still warns that the uploaded files have changed.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import symtable
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from .. import _project
from .call import closure_cells
from .placeholders import Placeholder

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_DIGEST_LENGTH = 32


class _Scope:
    """The names that a module or a function binds."""

    def __init__(self, node: ast.AST, file: Path, parent: _Scope | None = None) -> None:
        self.node = node
        self.file = file
        self.parent = parent
        self.definitions: dict[str, list[ast.AST]] = {}
        """The code that binds each name, in order. An import's attribute has a key such as `os.environ`."""
        self.imports: dict[str, str] = {}
        """The dotted name behind each imported name. That of a relative import starts with dots."""
        self.star_imports: list[str] = []
        self.add_bindings(ast.iter_child_nodes(node))

    def add_bindings(self, nodes: Iterable[ast.AST], context: Sequence[ast.AST] = ()) -> None:
        """Records the names that these statements bind.

        `context` has the expressions of the enclosing statements, such as the test of an `if`. They decide
        whether a binding happens, so they are part of its definition.
        """
        for node in nodes:
            if isinstance(node, (ast.Import, ast.ImportFrom)):
                self._add_import(node)
            elif isinstance(node, _DEFINITIONS):
                self.definitions.setdefault(node.name, []).extend([*context, node])
            elif isinstance(node, ast.arg):
                self.definitions.setdefault(node.arg, [])
            elif isinstance(node, ast.Assign):
                self._assign(node.targets, [*context, node])
            elif isinstance(node, (ast.AnnAssign, ast.AugAssign)):
                self._assign([node.target], [*context, node])
            elif isinstance(node, ast.For):
                self._assign([node.target], [*context, node.iter])
                self.add_bindings([*node.body, *node.orelse], context)
            elif not isinstance(node, ast.expr) and not _is_main_guard(node):
                self.add_bindings(ast.iter_child_nodes(node), [*context, *_header(node)])

    def _add_import(self, node: ast.Import | ast.ImportFrom) -> None:
        for alias in node.names:
            if isinstance(node, ast.Import):
                bound = alias.name if alias.asname else alias.name.partition(".")[0]
                self.imports[alias.asname or bound] = bound
                continue

            prefix = "." * node.level + (f"{node.module}." if node.module else "")
            if alias.name == "*":
                self.star_imports.append(prefix)
            else:
                self.imports[alias.asname or alias.name] = prefix + alias.name

    def _assign(self, targets: Iterable[ast.AST], definitions: list[ast.AST]) -> None:
        for target in targets:
            if isinstance(target, (ast.Tuple, ast.List)):
                self._assign(target.elts, definitions)
                continue

            name = _first_name(target)
            if name in self.imports:
                # File `os.environ["A"] = x` under `os.environ`, so that it does not affect every user of
                # `os`.
                paths = map(_dotted_name, ast.walk(target))
                name = ".".join(next(path for path in paths if path[:1] == [name])[:2])
            self.definitions.setdefault(name, []).extend(definitions)

    def owner(self, name: str) -> _Scope:
        """Returns the innermost scope that binds a name, or else the module."""
        if self.parent is None or name in self.definitions or name in self.imports:
            return self
        return self.parent.owner(name)

    def is_sdk(self, decorator: ast.AST) -> bool:
        """Recognizes `@berth.task(...)`, also through a variable. Its fields are in the spec already."""
        name = _first_name(decorator)
        assigned = self.owner(name).definitions.get(name, [])
        names = [name, *(_first_name(node.value) for node in assigned if isinstance(node, ast.Assign))]
        return any(self.owner(each).imports.get(each, "").partition(".")[0] == "berth" for each in names)


class Sources:
    """The Python files of one project. Each is parsed at most once."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._modules: dict[Path, _Scope | None] = {}
        self._digests: dict[tuple[CodeType, ...], str] = {}

    def digest(self, function: Any) -> str:
        cells = {name: cell.cell_contents for name, cell in closure_cells(function)}
        # A decorator without `functools.wraps` has the user's function only in its closure.
        candidates = [function, inspect.unwrap(function), *cells.values()]
        codes = tuple(each.__code__ for each in candidates if isinstance(each, FunctionType))

        if codes not in self._digests:
            inputs = {name for name, value in cells.items() if isinstance(value, Placeholder)}
            parts = {part for code in set(codes) for part in self._parts(code, inputs)}
            text = "\n".join(sorted(parts))
            self._digests[codes] = hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]
        return self._digests[codes]

    def _parts(self, code: CodeType, inputs: set[str]) -> set[str]:
        file = Path(code.co_filename)
        module = self.module(file.parent.resolve() / file.name)
        if module is None:
            return set()

        walk = _Walk(self, _project.search_path(module.file, self._root), inputs)
        # Generated code can be too deep to traverse or too large to print, and must still run.
        with suppress(RecursionError, SyntaxError, ValueError):
            for node, scope in _find_function(code, module.node, module):
                walk.add_definition(node, scope)
        return walk.parts

    def module(self, file: Path) -> _Scope | None:
        """Returns `None` unless the file is a valid module of the project."""
        if file not in self._modules:
            self._modules[file] = None
            if file.is_relative_to(self._root) and not _project.is_installed(file):
                with suppress(OSError, SyntaxError, ValueError, RecursionError):
                    self._modules[file] = _Scope(ast.parse(file.read_bytes()), file)
        return self._modules[file]


class _Walk:
    """Collects the definitions that are reachable from a function."""

    def __init__(self, sources: Sources, search_path: list[Path], inputs: set[str]) -> None:
        self.parts: set[str] = set()
        self._sources = sources
        self._search_path = search_path
        self._inputs = inputs
        """The captured variables that stand for parameters or for the results of other tasks."""
        self._seen: set[object] = set()
        self._dumps: dict[ast.AST, str] = {}

    def add_definition(self, node: ast.AST, scope: _Scope) -> None:
        if node in self._dumps:
            return

        tree = _normalize(node, scope)
        self._dumps[node] = _dump(tree)
        self.parts.add(self._dumps[node])

        # Follow the names that the definition reads. An otherwise empty scope resolves the imports inside it.
        local = _Scope(ast.Pass(), scope.file, scope)
        local.add_bindings(each for each in ast.walk(tree) if isinstance(each, (ast.Import, ast.ImportFrom)))
        names = _free_names(tree) | local.imports.keys()
        for name, *attributes in filter(None, map(_dotted_name, ast.walk(tree))):
            if name in names:
                self._add_name(local.owner(name), name, attributes)

    def _add_name(self, scope: _Scope, name: str, attributes: list[str]) -> None:
        """Adds the definitions behind `name.attributes`, where `scope` is the scope that binds `name`."""
        key = (scope, name, *attributes)
        if key in self._seen or (scope.parent and name in self._inputs):
            return
        self._seen.add(key)

        self._add_bindings(scope, name)

        if name in scope.imports:
            if self._add_imported(scope, ".".join([scope.imports[name], *attributes])):
                # The project's own code may read any attribute that is set here.
                for assigned in scope.definitions:
                    if assigned.startswith(f"{name}."):
                        self._add_bindings(scope, assigned)
            else:
                # A library's code is not hashed: only its name, and assignments to the attribute that is
                # read.
                self.parts.add(f"import {scope.imports[name]} as {name}")
                self._add_bindings(scope, ".".join([name, *attributes[:1]]))
        elif name not in scope.definitions:
            for prefix in scope.star_imports:
                self._add_imported(scope, ".".join([prefix + name, *attributes]))

    def _add_bindings(self, scope: _Scope, name: str) -> None:
        nodes = scope.definitions.get(name, [])
        for node in nodes:
            self.add_definition(node, scope)

        # The parts are a set, but the order of a name's bindings decides its value.
        if len(nodes) > 1:
            self.parts.add(";".join(self._dumps[node] for node in nodes))

    def _add_imported(self, scope: _Scope, dotted: str) -> bool:
        """Follows a name such as `shop.tax.RATE`. Returns false if it is not in the project."""
        names = dotted.lstrip(".").split(".")
        level = len(dotted) - len(dotted.lstrip("."))
        directories = list(scope.file.parents)[level - 1 : level] if level else self._search_path

        # Find the longest prefix that is a module, such as `shop.tax`, and look up the rest in it. The prefix
        # can be empty only in a relative import, as in `from . import RATE`.
        for length in reversed(range(0 if level else 1, len(names) + 1)):
            paths = [directory.joinpath(*names[:length]) for directory in directories]
            files = [file for path in paths for file in (path / "__init__.py", Path(f"{path}.py"))]
            if module := next(filter(None, map(self._sources.module, files)), None):
                if length < len(names):
                    self._add_name(module, names[length], names[length + 1 :])
                return True
        return False


def _find_function(code: CodeType, parent: ast.AST, scope: _Scope) -> Iterator[tuple[ast.AST, _Scope]]:
    """Yields the definition of a code object with its enclosing scope. Lambdas can share a line."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, _FUNCTIONS):
            yield from _find_function(code, node, scope)
            continue

        first_line = min(each.lineno for each in [node, *getattr(node, "decorator_list", [])])
        if first_line == code.co_firstlineno and getattr(node, "name", "<lambda>") == code.co_name:
            yield node, scope
        elif first_line <= code.co_firstlineno <= (node.end_lineno or first_line):
            yield from _find_function(code, node, _Scope(node, scope.file, scope))


def _normalize(definition: ast.AST, scope: _Scope) -> ast.AST:
    """Returns a definition as a module of its own, without what does not affect its result."""
    tree = ast.parse(ast.unparse(definition))
    for node in ast.walk(tree):
        if isinstance(node, _DEFINITIONS):
            node.decorator_list = [each for each in node.decorator_list if not scope.is_sdk(each)]
            if ast.get_docstring(node) is not None:
                node.body = node.body[1:] or [ast.Pass()]

        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            node.returns = None
        elif isinstance(node, ast.arg):
            node.annotation = None
        elif isinstance(node, ast.Constant):
            node.kind = None
    return tree


def _dump(value: object) -> str:
    """Like `ast.dump`, but without the empty fields, which differ between versions of Python."""
    if isinstance(value, list):
        return f"[{','.join(map(_dump, value))}]"
    if not isinstance(value, ast.AST):
        return ascii(value)

    fields = [f"{name}={_dump(field)}" for name, field in ast.iter_fields(value) if field not in (None, [])]
    return f"{type(value).__name__}({','.join(fields)})"


def _free_names(tree: ast.AST) -> set[str]:
    """Returns the names that a definition reads from the scopes around it."""
    try:
        tables = [symtable.symtable(ast.unparse(tree), "<definition>", "exec")]
    except SyntaxError:
        # `nonlocal` is invalid without the enclosing function.
        return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}

    names: set[str] = set()
    while tables:
        table = tables.pop()
        tables += table.get_children()
        names.update(s.get_name() for s in table.get_symbols() if s.is_global() and s.is_referenced())
    return names


def _dotted_name(node: ast.AST) -> list[str]:
    """Returns the parts of an expression such as `a.b.c`, and nothing for any other."""
    if isinstance(node, ast.Attribute) and (owner := _dotted_name(node.value)):
        return [*owner, node.attr]
    return [node.id] if isinstance(node, ast.Name) else []


def _first_name(node: ast.AST) -> str:
    """Returns `a` for an expression such as `a.b(c)[d]`."""
    if isinstance(node, ast.Call):
        return _first_name(node.func)
    if isinstance(node, (ast.Attribute, ast.Subscript, ast.Starred)):
        return _first_name(node.value)
    return node.id if isinstance(node, ast.Name) else ""


def _header(node: ast.AST) -> list[ast.expr]:
    """Returns the expressions of a compound statement on which the values in its body depend."""
    if isinstance(node, ast.With):
        # A block without `as`, such as `berth.if_`, provides no value.
        return [item.context_expr for item in node.items if item.optional_vars]
    return [child for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr)]


def _is_main_guard(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"

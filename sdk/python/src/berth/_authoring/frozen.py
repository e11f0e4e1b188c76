"""Refuses a job that depends on the time at which it is applied, or on a random value of that moment.

This is a flow-insensitive taint analysis of the statements that have run (`docs/design/python.md`). A
statement is tainted if it has read a clock, uses a name that a tainted one binds, or depends on a tainted
condition. It is an error if such a statement adds something to a job. In

    started = time.time()
    load(day=date.today())
    print(time.time() - started)

all three are tainted, and only the second is an error.
"""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from .. import _project
from .._decorators import _Decorated
from .._errors import GraphError
from .._spec import Job
from .ambient import CONVERSIONS, Observer, Read, Source, place_of, source_of
from .globals import globals_read
from .source import syntax_tree

_Symbol = tuple[object, str]
"""A name with its scope, or with one of the kinds below."""
_ATTRIBUTE = "an attribute of any object"
_EXPORT = "a global variable of any module"
_INSTANCE = "what calling a class of this name returns"
_ARGUMENTS = "what is passed to a function of this name"
_MUTATOR = re.compile("(add|append|extend|insert|put|set|setdefault|update)(_|left$|$)")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class _Scope:
    def __init__(self, node: Any, parent: _Scope | None, module: dict[str, Any]) -> None:
        self.node = node
        self.parent = parent
        self.module = module
        self.is_function = isinstance(node, (*_FUNCTIONS, ast.Lambda))
        self.parameters = (
            {arg.arg for arg in ast.walk(node.args) if isinstance(arg, ast.arg)}
            if self.is_function
            else set()
        )
        self.names = set(self.parameters)

        declared: set[str] = set()
        for part in _walk_scope(node):
            if isinstance(part, (ast.Global, ast.Nonlocal)):
                declared.update(part.names)
            self.names.update(_bound_names(part))
        self.names -= declared

    def owner(self, name: str) -> _Scope:
        scope = self
        while scope.parent and not (name in scope.names and (scope is self or scope.is_function)):
            scope = scope.parent
        return scope

    def load(self, name: str) -> _Symbol:
        owner = self.owner(name)
        return (owner.node, name) if name in owner.names else (_EXPORT, name)

    def store(self, name: str) -> set[_Symbol]:
        owner = self.owner(name)
        if owner.is_function:
            return {(owner.node, name)}
        return {(owner.node, name), (_ATTRIBUTE if owner.parent else _EXPORT, name)}

    def resolve(self, node: ast.AST) -> object:
        """Returns the value of a global variable, or of its attribute if it is a module or a class."""
        if isinstance(node, ast.Name) and not self.owner(node.id).parent:
            return self.module.get(node.id)
        if isinstance(node, ast.Attribute) and issubclass(
            type(base := self.resolve(node.value)), (ModuleType, type)
        ):
            return getattr(base, node.attr, None)
        return None


@dataclass(eq=False)
class _Statement:
    """A simple statement, or the head of a compound one."""

    scope: _Scope
    nodes: Sequence[Any]
    loads: set[_Symbol]
    stores: set[_Symbol]
    lines: range = range(0)
    dependents: list[_Statement] = field(default_factory=list)
    """The statements for which it decides whether they run."""

    def calls(self) -> Iterator[ast.Call]:
        parts = (part for node in self.nodes for part in [node, *_walk_scope(node)])
        return (part for part in parts if isinstance(part, ast.Call))

    def places(self) -> Iterator[tuple[str, int]]:
        return ((self.scope.module["__file__"], line) for line in self.lines)


def check(observer: Observer, root: Path, sites: Iterable[tuple[str, int]]) -> None:
    """Raises `GraphError` if a read reaches a job. `sites` are the lines that have set the job's fields."""
    if observer.sees_imports and not observer.reads:
        return

    program = _Program(observer, root, {*observer.sites, *sites})
    for read, statement in program.reads:
        if user := program.find_use(statement):
            file, line = next(user.places())
            through = "" if user is statement else f" through {os.path.relpath(file, root)}:{line}"
            what, remedy = read.source.value
            raise GraphError(
                f"{os.path.relpath(read.file, root)}:{read.line}: this line reads {what} when the job is "
                f"applied, so every run would get the same value{through}; {remedy}"
            )


class _Program:
    def __init__(self, observer: Observer, root: Path, sites: set[tuple[str, int]]) -> None:
        self._observer = observer
        self._sites = sites
        self._functions: dict[tuple[str, int], Any] = {}
        """The definitions of the functions that have run."""
        self._statements: list[_Statement] = []
        for module in _project.own_modules():
            file = _project.file_of(module)
            if file and file.is_relative_to(root) and (tree := syntax_tree(module["__file__"])):
                self._add_scope(_Scope(tree, None, module))

        for statement in list(self._statements):
            if not sites.isdisjoint(statement.places()):
                self._pass_arguments(statement)

        self.reads = list(self._find_reads())
        self._readers: dict[_Symbol, list[_Statement]] = {}
        for statement in self._statements:
            for symbol in statement.loads:
                self._readers.setdefault(symbol, []).append(statement)

    def _find_reads(self) -> Iterator[tuple[Read, _Statement]]:
        """Yields the reads that taint a statement, and makes those of a seeded generator use its seed."""
        reads: list[Read] = []
        statements: dict[tuple[str, int], list[_Statement]] = {}
        for statement in self._statements:
            for place in statement.places():
                statements.setdefault(place, []).append(statement)
            if not self._observer.sees_imports and not statement.scope.is_function:
                reads += _written_reads(statement)

        seeds: dict[Source, _Symbol] = {}
        for read in [*reads, *self._observer.reads]:
            for statement in statements.get((read.file, read.line), ()):
                if read.function == "seed":
                    seeds[read.source] = (read, "seed")
                    statement.stores.add(seeds[read.source])
                    if any(re.search(r"\bseed\((None)?\)$", ast.unparse(it)) for it in statement.calls()):
                        yield read, statement
                elif read.source in seeds:
                    statement.loads.add(seeds[read.source])
                elif not _only_converts(statement, read):
                    yield read, statement

    def find_use(self, start: _Statement) -> _Statement | None:
        """Returns a statement that is tainted by `start`, and adds something to a job or would have."""
        seen = {start}
        pending = [start]
        while pending:
            statement = pending.pop(0)
            if not self._sites.isdisjoint(statement.places()):
                return statement
            if any(_may_add(call, other.scope) for other in statement.dependents for call in other.calls()):
                return statement

            readers = (reader for symbol in statement.stores for reader in self._readers.get(symbol, ()))
            fresh = [other for other in dict.fromkeys([*readers, *statement.dependents]) if other not in seen]
            seen.update(fresh)
            pending += fresh
        return None

    def _pass_arguments(self, statement: _Statement) -> None:
        """Follows variables into a helper that adds tasks, because it may only log them."""
        call = getattr(statement.nodes[0], "value", None)
        function = statement.scope.resolve(call.func) if isinstance(call, ast.Call) else None
        if not isinstance(call, ast.Call) or type(function) is not FunctionType:
            return
        definition = self._functions.get(place_of(function.__code__))
        if not definition or any(isinstance(argument, ast.Starred) for argument in call.args):
            return

        names = [parameter.arg for parameter in [*definition.args.posonlyargs, *definition.args.args]]
        keywords = ((keyword.arg, keyword.value) for keyword in call.keywords if keyword.arg in names)
        used = [part.id for part in ast.walk(statement.nodes[0]) if isinstance(part, ast.Name)]
        for name, argument in [*zip(names, call.args), *keywords]:
            if isinstance(argument, ast.Name) and used.count(argument.id) == 1:
                variable = statement.scope.load(argument.id)
                statement.loads.discard(variable)
                self._statements.append(
                    _Statement(statement.scope, [], {variable}, {(definition, str(name))})
                )

    def _add_scope(self, scope: _Scope) -> None:
        exits: list[tuple[_Statement, int]] = []
        self._add_block(scope.node.body, scope, exits)
        for condition, position in exits:
            condition.dependents += self._statements[position:]

    def _add_block(self, block: Iterable[Any], scope: _Scope, exits: list[tuple[_Statement, int]]) -> None:
        """`exits` collects the conditions that can skip the rest of the scope, with where that starts."""
        for node in block:
            if isinstance(node, _FUNCTIONS):
                self._add_function(node, scope)
            elif isinstance(node, ast.ClassDef):
                self._add_scope(_Scope(node, scope, scope.module))
            elif isinstance(node, ast.ImportFrom):
                for alias in node.names:
                    stores = scope.store(alias.asname or alias.name)
                    self._statements.append(_Statement(scope, [], {(_EXPORT, alias.name)}, stores))
            elif not hasattr(node, "body") and not hasattr(node, "cases"):
                self._add_simple(node, scope)
            elif scope.module["__name__"] == "__main__" or not _is_main_guard(node):
                self._add_compound(node, scope, exits)

    def _add_simple(self, node: ast.stmt, scope: _Scope) -> None:
        statement = self._add([node], scope)
        if isinstance(node, ast.AnnAssign) and isinstance(scope.node, ast.ClassDef):
            statement.stores.add((_INSTANCE, scope.node.name))

        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            changed = {symbol for argument in node.value.args for symbol in _changed(argument, scope)}
            self._statements.append(_Statement(scope, [], {(_ARGUMENTS, _name_of(node.value.func))}, changed))

    def _add_compound(self, node: Any, scope: _Scope, exits: list[tuple[_Statement, int]]) -> None:
        heads: list[ast.AST] = [part for part in ast.iter_child_nodes(node) if isinstance(part, ast.expr)]
        for item in getattr(node, "items", ()):
            heads += ast.iter_child_nodes(item)
        head = self._add(heads, scope)

        first = len(self._statements)
        for name in ("body", "handlers", "cases", "orelse", "finalbody"):
            self._add_block(getattr(node, name, ()), scope, exits)

        # A context manager decides nothing, unless it is Berth's condition.
        if not isinstance(node, ast.With) or any(_name_of(call.func) == "if_" for call in head.calls()):
            head.dependents = self._statements[first:]
            if any(isinstance(part, (ast.Return, ast.Break, ast.Continue)) for part in _walk_scope(node)):
                exits.append((head, len(self._statements)))

    def _add_function(self, node: Any, scope: _Scope) -> None:
        defaults = [*node.args.defaults, *filter(None, node.args.kw_defaults)]
        first_line = min(part.lineno for part in [node, *node.decorator_list])
        has_run = (scope.module["__file__"], first_line) in self._observer.executed

        # A task at the top of a module computes its defaults on the node.
        head = self._add([*node.decorator_list, *(defaults if has_run or scope.is_function else ())], scope)
        head.stores |= scope.store(node.name)
        if has_run:
            self._functions[scope.module["__file__"], first_line] = node
            self._add_scope(_Scope(node, scope, scope.module))
        else:
            self._statements.append(_Statement(scope, [], self._captures(node, scope), head.stores))

    def _add(self, nodes: Sequence[Any], scope: _Scope) -> _Statement:
        loads = {symbol for node in nodes for symbol in self._loads(node, scope)}
        statement = _Statement(
            scope, nodes, loads, {symbol for node in nodes for symbol in _stores(node, scope)}
        )
        if nodes:
            statement.lines = range(
                min(node.lineno for node in nodes), max(node.end_lineno for node in nodes) + 1
            )
        self._statements.append(statement)
        return statement

    def _loads(self, node: ast.AST, scope: _Scope) -> Iterator[_Symbol]:
        for part in [node, *_walk_scope(node)]:
            if isinstance(part, ast.Lambda):
                inner = _Scope(part, scope, scope.module)
                has_run = (scope.module["__file__"], part.lineno) in self._observer.executed
                yield from self._loads(part.body, inner) if has_run else self._captures(part, scope)
            elif isinstance(part, ast.Name) and isinstance(part.ctx, ast.Load):
                yield scope.load(part.id)
            elif isinstance(part, ast.Call):
                yield _INSTANCE, _name_of(part.func)
            elif isinstance(part, ast.Attribute):
                base = scope.resolve(part.value)
                if type(base) is not ModuleType:
                    yield _ATTRIBUTE, part.attr
                elif _project.is_own(getattr(base, "__file__", None) or ""):
                    yield _EXPORT, part.attr

    def _captures(self, function: Any, scope: _Scope) -> set[_Symbol]:
        """Returns the local variables that a function uses. A task reads global ones on the node."""
        inner = _Scope(function, scope, scope.module)
        names = {part.id for part in ast.walk(function) if isinstance(part, ast.Name)} - inner.names
        names |= {part.id for part in ast.walk(function.args) if isinstance(part, ast.Name)}
        return {scope.load(name) for name in names if scope.owner(name).is_function}


def _walk_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yields what is in a node, without entering the functions and classes there."""
    pending = list(ast.iter_child_nodes(node))
    while pending:
        part = pending.pop()
        yield part
        if isinstance(part, ast.comprehension):
            pending += [part.iter, *part.ifs]
        elif not isinstance(part, (*_FUNCTIONS, ast.Lambda, ast.ClassDef)):
            pending += ast.iter_child_nodes(part)


def _bound_names(node: ast.AST) -> list[str]:
    if isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
        return [node.name]
    if isinstance(node, ast.alias):
        return [(node.asname or node.name).partition(".")[0]]
    return [node.id] if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) else []


def _stores(node: ast.AST, scope: _Scope) -> Iterator[_Symbol]:
    for part in [node, *_walk_scope(node)]:
        if isinstance(part, (ast.Return, ast.Yield, ast.YieldFrom)) and scope.parent:
            yield from scope.parent.store(scope.node.name)
        elif isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store):
            yield from scope.store(part.id)
        elif isinstance(part, (ast.Attribute, ast.Subscript)) and isinstance(part.ctx, ast.Store):
            yield from _changed(part, scope)
        elif isinstance(part, ast.Call) and _name_of(part.func) == "shuffle" and part.args:
            yield from _changed(part.args[0], scope)
        elif (
            isinstance(part, ast.Call)
            and isinstance(part.func, ast.Attribute)
            and _MUTATOR.match(part.func.attr)
        ):
            yield from _changed(part.func.value, scope)


def _changed(node: ast.AST, scope: _Scope) -> Iterator[_Symbol]:
    """Yields what is affected when an expression's value is changed in place."""
    while isinstance(node, (ast.Attribute, ast.Subscript)):
        if isinstance(node, ast.Attribute):
            yield _EXPORT if type(scope.resolve(node.value)) is ModuleType else _ATTRIBUTE, node.attr
        node = node.value
    if not isinstance(node, ast.Name) or type(scope.resolve(node)) is ModuleType:
        return

    if node.id != "self":
        yield from scope.store(node.id)
        if node.id in scope.parameters:
            yield _ARGUMENTS, scope.node.name
    elif scope.parent and scope.node.name == "__post_init__":
        yield _INSTANCE, scope.parent.node.name


def _is_main_guard(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"


def _name_of(node: ast.AST) -> str:
    return str(getattr(node, "attr", getattr(node, "id", "")))


def _written_reads(statement: _Statement) -> Iterator[Read]:
    """Yields the reads that a statement's own text shows, for code that ran before the observer started."""
    for call in statement.calls():
        given = [*call.args, *(keyword.value for keyword in call.keywords)]
        argument = given[0].value if given and isinstance(given[0], ast.Constant) else given or None
        if source := source_of(statement.scope.resolve(call.func), argument):
            yield Read(statement.scope.module["__file__"], call.lineno, source, _name_of(call.func))


def _only_converts(statement: _Statement, read: Read) -> bool:
    """Tests whether a function such as `time.gmtime` was given the time, which the observer cannot see."""
    calls = [call for call in statement.calls() if _name_of(call.func) == read.function]
    methods = [
        call for call in calls if getattr(statement.scope.resolve(call.func), "__module__", "") == "time"
    ]
    needed = CONVERSIONS.get(read.function)
    return bool(needed and calls and all(len(call.args) >= needed for call in methods or calls))


def _may_add(call: ast.Call, scope: _Scope) -> bool:
    """Tests whether a call, which may not have been reached, would add something to a job."""
    root: ast.AST = call.func
    while isinstance(root, ast.Attribute) and scope.resolve(root) is None:
        root = root.value
    if isinstance(root, ast.Name) and (owner := scope.owner(root.id)).is_function:
        definitions = (part for part in _walk_scope(owner.node) if isinstance(part, _FUNCTIONS))
        is_task = any(part.name == root.id and part.decorator_list for part in definitions)
        return is_task or _name_of(call.func) in ("map", "options")

    value = scope.resolve(root)
    named = [found for _, _, found in globals_read(value)] if type(value) is FunctionType else []
    return any(map(_is_of_sdk, [value, *named]))


def _is_of_sdk(value: Any) -> bool:
    if type(value) is ModuleType:
        return bool(value.__name__ == "berth")
    is_function = type(value) is FunctionType and value.__module__.startswith(
        ("berth._authoring", "berth._dbt")
    )
    return is_function or issubclass(type(value), (_Decorated, Job))

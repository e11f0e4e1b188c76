"""Refuses a job that depends on the time at which it is applied, or on a random value of that moment.

This is a taint analysis of the statements that have run (`docs/design/python.md`). A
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
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.util import resolve_name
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
"""A name with the `key` of its scope, or with one of the kinds below."""
_ATTRIBUTE = "an attribute of any object"
_INSTANCE = "what calling a class of this name returns"
_ARGUMENTS = "what is passed to a function of this name"
_MUTATOR = re.compile("(add|append|extend|insert|put|set|setdefault|update)(_|left$|$)")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class _Scope:
    def __init__(self, node: Any, parent: _Scope | None, module: dict[str, Any]) -> None:
        self.node = node
        self.parent = parent
        self.module = module
        self.key = node if parent else module["__name__"]
        self.last: list[_Statement] = []
        """The statements that can run just before the next one that is added, or at the end."""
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
        return self.owner(name).key, name

    def store(self, name: str) -> set[_Symbol]:
        is_member = isinstance(self.owner(name).node, ast.ClassDef)
        return {self.load(name), (_ATTRIBUTE, name)} if is_member else {self.load(name)}

    def nesting(self) -> Iterator[_Scope]:
        """Yields this scope and those around it, without the module's."""
        if self.parent:
            yield self
            yield from self.parent.nesting()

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
    binds: set[_Symbol] = field(default_factory=set)
    """The variables whose earlier value it replaces."""
    successors: list[_Statement] = field(default_factory=list)
    """The statements of its scope that can run next."""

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


def variables_from(pattern: str, observer: Observer, root: Path) -> set[_Symbol]:
    """Returns the variables that follow from a statement which matches a pattern, and also reaches a job."""
    program = _Program(observer, root, observer.sites)
    starts = (it for it in program.statements if re.search(pattern, " ".join(map(ast.unparse, it.nodes))))
    return {
        symbol
        for it in starts
        if program.find_use(it)
        for user in program.tainted(it)
        for symbol in user.stores
    }


class _Program:
    def __init__(self, observer: Observer, root: Path, sites: set[tuple[str, int]]) -> None:
        self._observer = observer
        self._sites = sites
        self._functions: dict[tuple[str, int], Any] = {}
        """The definitions of the functions that have run."""
        self.statements: list[_Statement] = []
        self._classes: dict[ast.AST, _Statement] = {}
        """The head of each class's definition."""
        for module in _project.own_modules():
            file = _project.file_of(module)
            if file and file.is_relative_to(root) and (tree := syntax_tree(module["__file__"])):
                self._add_scope(_Scope(tree, None, module))

        for statement in list(self.statements):
            if not sites.isdisjoint(statement.places()):
                self._pass_arguments(statement)

        self.reads = list(self._find_reads())
        self._readers: dict[_Symbol, list[_Statement]] = {}
        self._bodies: dict[str, list[_Statement]] = {}
        """The statements in the functions and classes of each name."""
        for statement in self.statements:
            for symbol in statement.loads:
                self._readers.setdefault(symbol, []).append(statement)
            for scope in statement.scope.nesting():
                self._bodies.setdefault(scope.node.name, []).append(statement)

    def _find_reads(self) -> Iterator[tuple[Read, _Statement]]:
        """Yields the reads that taint a statement, and makes those of a seeded generator use its seed."""
        reads: list[Read] = []
        statements: dict[tuple[str, int], list[_Statement]] = {}
        for statement in self.statements:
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
        for statement in self.tainted(start):
            if self._is_site(statement):
                return statement
            if any(_may_add(call, other.scope) for other in statement.dependents for call in other.calls()):
                return statement
        return None

    def tainted(self, start: _Statement) -> Iterator[_Statement]:
        seen = {start}
        pending = [start]
        for statement in pending:
            yield statement
            readers = (reader for symbol in statement.stores for reader in self._reached(statement, symbol))
            fresh = [other for other in dict.fromkeys([*readers, *statement.dependents]) if other not in seen]
            seen.update(fresh)
            pending += fresh

    def _is_site(self, statement: _Statement) -> bool:
        return not self._sites.isdisjoint(statement.places())

    def _reached(self, writer: _Statement, symbol: _Symbol) -> list[_Statement]:
        """Returns the readers of a symbol that can see what `writer` has stored in it."""
        readers = self._readers.get(symbol, [])
        if readers and symbol[0] is _ATTRIBUTE:
            holders = self._holders(writer)
            return [reader for reader in readers if reader in holders]
        if not readers or symbol[0] != writer.scope.key:
            return readers

        live: set[_Statement] = set()
        pending = list(writer.successors)
        while pending:
            if (statement := pending.pop()) not in live:
                live.add(statement)
                pending += [] if symbol in statement.binds else statement.successors

        # Other scopes see the value if it lasts, or if they can run before it is replaced.
        keeping = [writer, *(statement for statement in live if symbol not in statement.binds)]
        escapes = any(it in writer.scope.last or self._is_site(it) for it in keeping)
        called = {it for user in live for _, name in user.loads for it in self._bodies.get(name, ())}

        def sees(reader: _Statement) -> bool:
            if reader.scope is not writer.scope:
                return escapes or reader in called
            # An earlier statement may have made an alias of what is changed in place.
            is_earlier = reader.lines.start < writer.lines.start and not self._is_site(reader)
            return reader in live or (is_earlier and symbol not in writer.binds)

        return list(filter(sees, readers))

    def _holders(self, writer: _Statement) -> set[_Statement]:
        """Returns the statements that may have the object whose attribute `writer` sets."""
        variables = {symbol for symbol in writer.stores if symbol[0] is not _ATTRIBUTE}
        pending = [writer, *(it for it in self.statements if not variables.isdisjoint(it.stores))]
        found: set[_Statement] = set()
        while pending:
            if (statement := pending.pop()) in found:
                continue
            found.add(statement)

            pending += [
                self._classes[it.node] for it in statement.scope.nesting() if it.node in self._classes
            ]
            for symbol in statement.stores:
                for reader in self._readers.get(symbol, ()) if symbol[0] is not _ATTRIBUTE else ():
                    # It may pass the object to whatever else it names.
                    names = {name for _, name in reader.loads} - {symbol[1]}
                    pending += [reader, *(it for name in names for it in self._bodies.get(name, ()))]
                if statement in self._classes.values():
                    pending += self._bodies.get(symbol[1], ())
        return found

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
                passing = _Statement(statement.scope, [], {variable}, {(definition, str(name))})
                self.statements.append(passing)
                for other in self.statements:
                    if statement in other.successors:
                        other.successors.append(passing)

    def _add_scope(self, scope: _Scope) -> None:
        exits: list[tuple[_Statement, int]] = []
        self._add_block(scope.node.body, scope, exits)
        for condition, position in exits:
            condition.dependents += self.statements[position:]

    def _add_block(self, block: Iterable[Any], scope: _Scope, exits: list[tuple[_Statement, int]]) -> None:
        """`exits` collects the conditions that can skip the rest of the scope, with where that starts."""
        for node in block:
            if isinstance(node, _FUNCTIONS):
                self._add_function(node, scope)
            elif isinstance(node, ast.ClassDef):
                self._classes[node] = self._add(node.bases, scope)
                self._classes[node].stores |= scope.store(node.name)
                self._add_scope(_Scope(node, scope, scope.module))
            elif isinstance(node, ast.ImportFrom):
                self._add_import(node, scope)
            elif not hasattr(node, "body") and not hasattr(node, "cases"):
                self._add_simple(node, scope)
            elif scope.module["__name__"] == "__main__" or not _is_main_guard(node):
                self._add_compound(node, scope, exits)

    def _add_import(self, node: ast.ImportFrom, scope: _Scope) -> None:
        try:
            module = resolve_name("." * node.level + (node.module or ""), scope.module.get("__package__"))
        except (ImportError, ValueError):
            return

        names = {alias.asname or alias.name: alias.name for alias in node.names}
        if "*" in names:
            names = {name: name for name in getattr(sys.modules.get(module), "__dict__", ())}
        for name, original in names.items():
            binds = set() if node.names[0].name == "*" else {scope.load(name)}
            self._append(_Statement(scope, [], {(module, original)}, scope.store(name), binds=binds))

    def _add_simple(self, node: ast.stmt, scope: _Scope) -> None:
        statement = self._add([node], scope)
        if isinstance(node, ast.AnnAssign) and isinstance(scope.node, ast.ClassDef):
            statement.stores.add((_INSTANCE, scope.node.name))

        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            changed = {symbol for argument in node.value.args for symbol in _changed(argument, scope)}
            self._append(_Statement(scope, [], {(_ARGUMENTS, _name_of(node.value.func))}, changed))

    def _add_compound(self, node: Any, scope: _Scope, exits: list[tuple[_Statement, int]]) -> None:
        heads: list[ast.AST] = [part for part in ast.iter_child_nodes(node) if isinstance(part, ast.expr)]
        for item in getattr(node, "items", ()):
            heads += ast.iter_child_nodes(item)
        head = self._add(heads, scope)

        first = len(self.statements)
        self._add_block(getattr(node, "body", ()), scope, exits)
        if isinstance(node, ast.If):
            taken, scope.last = scope.last, [head]
            self._add_block(node.orelse, scope, exits)
            scope.last = [*scope.last, *taken]
        elif not isinstance(node, ast.With):
            # Any other block can be skipped, or left early.
            scope.last = [head, *(it for it in self.statements[first:] if it.scope is scope)]
            for statement in scope.last if isinstance(node, (ast.For, ast.While)) else ():
                statement.successors.append(head)
            for name in ("handlers", "cases", "orelse", "finalbody"):
                self._add_block(getattr(node, name, ()), scope, exits)

        # A context manager decides nothing, unless it is Berth's condition.
        if not isinstance(node, ast.With) or any(_name_of(call.func) == "if_" for call in head.calls()):
            head.dependents = self.statements[first:]
            if any(isinstance(part, (ast.Return, ast.Break, ast.Continue)) for part in _walk_scope(node)):
                exits.append((head, len(self.statements)))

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
            self._append(_Statement(scope, [], self._captures(node, scope), head.stores))

    def _add(self, nodes: Sequence[Any], scope: _Scope) -> _Statement:
        loads = {symbol for node in nodes for symbol in self._loads(node, scope)}
        statement = _Statement(
            scope, nodes, loads, {symbol for node in nodes for symbol in _stores(node, scope)}
        )
        if nodes:
            statement.lines = range(
                min(node.lineno for node in nodes), max(node.end_lineno for node in nodes) + 1
            )
        statement.binds = {
            scope.load(name)
            for node in nodes
            if not isinstance(node, ast.AugAssign)
            for part in [node, *_walk_scope(node)]
            for name in _bound_names(part)
        }
        return self._append(statement)

    def _append(self, statement: _Statement) -> _Statement:
        for previous in statement.scope.last:
            previous.successors.append(statement)
        statement.scope.last = [statement]
        self.statements.append(statement)
        return statement

    def _loads(self, node: ast.AST, scope: _Scope) -> Iterator[_Symbol]:
        hidden = set(_comprehension_variables(node))
        for part in [node, *_walk_scope(node)]:
            if isinstance(part, ast.Lambda):
                inner = _Scope(part, scope, scope.module)
                has_run = (scope.module["__file__"], part.lineno) in self._observer.executed
                yield from self._loads(part.body, inner) if has_run else self._captures(part, scope)
            elif isinstance(part, ast.Name) and isinstance(part.ctx, ast.Load) and part not in hidden:
                yield scope.load(part.id)
            elif isinstance(part, ast.Call):
                yield _INSTANCE, _name_of(part.func)
            elif isinstance(part, ast.Attribute):
                base = scope.resolve(part.value)
                yield base.__name__ if type(base) is ModuleType else _ATTRIBUTE, part.attr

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


def _comprehension_variables(node: ast.AST) -> Iterator[ast.AST]:
    """Yields the uses of the variables that a comprehension binds for itself."""
    for part in ast.walk(node):
        if loops := getattr(part, "generators", None):
            names = {name for loop in loops for it in ast.walk(loop.target) for name in _bound_names(it)}
            inside = set(ast.walk(part)) - set(ast.walk(loops[0].iter))
            yield from (it for it in inside if isinstance(it, ast.Name) and it.id in names)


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
            base = scope.resolve(node.value)
            yield base.__name__ if type(base) is ModuleType else _ATTRIBUTE, node.attr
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

"""The tasks and groups that a job function has called so far, and the dependencies between them."""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from .._decorators import BranchFunction, GroupFunction, _Decorated, default_name
from .._errors import GraphError
from .call import Call
from .placeholders import Condition, Handle, Item, Placeholder, Result, Step, Value, Variable, nodes_of

_TASK_IN_TEMPLATE = re.compile(r"(?<!\$)\$\{tasks\.([\w-]+)\.")
_TASK_IN_CONDITION = re.compile(r"""\btasks(?:\.|\[['"])([\w-]+)""")
_SIMPLE_ITEM = re.compile(r"[\w./:=@+-]{1,200}")


class Reached(BaseException):
    """Stops a job function that a node replays, at the call of the node's task."""


@dataclass(eq=False)
class Items:
    """What an array or a mapped group iterates over."""

    count: object
    follows: Node | None = None
    """The array whose results are the items."""


@dataclass(frozen=True, eq=False)
class Scope:
    """The blocks and groups around a call."""

    section: str = "tasks"
    group: Node | None = None
    items: Items | None = None
    conditions: tuple[str, ...] = ()


@dataclass(eq=False)
class Node:
    """A task, or a group if it has `members`."""

    graph: Graph
    name: str
    scope: Scope
    items: Items | None
    fields: dict[str, Any] = field(default_factory=dict)
    after: list[Node] = field(default_factory=list)
    after_each: list[Node] = field(default_factory=list)
    conditions: list[str] = field(default_factory=list)
    members: list[Node] = field(default_factory=list)
    call: Call | None = None
    is_branch: bool = False
    uses_run_dir: bool = False

    def setting(self, name: str) -> Any:
        """Returns a field of this node, or else of the groups around it."""
        return self.fields.get(name, self.scope.group and self.scope.group.setting(name))

    def contains(self, other: Node) -> bool:
        return other is self or (other.scope.group is not None and self.contains(other.scope.group))

    def read(self, result: Result) -> None:
        producer = result._producer
        if producer.graph is not self.graph or producer.scope.section != self.scope.section:
            raise GraphError(
                f"`{self.name}` cannot use {result._label} from outside its job or handler block"
            )
        is_same_item = self._follows(producer)
        if producer.items and is_same_item == bool(result._items):
            raise GraphError(
                f"`{self.name}` can use {result._label} only "
                + ("item by item" if is_same_item else "if the mapped group returns it")
            )
        self.depend_on(producer)
        # The result may be a path in the run directory.
        self.uses_run_dir |= producer.uses_run_dir

    def read_template(self, template: str) -> None:
        self.uses_run_dir |= "${run.dir}" in template
        for producer in self.graph.named_in(_TASK_IN_TEMPLATE, template):
            self.depend_on(producer)

    def depend_on(self, producer: Node) -> None:
        (self.after_each if self._follows(producer) else self.after).append(producer)

    def _follows(self, producer: Node) -> bool:
        return bool(self.items and (producer.items is self.items or producer is self.items.follows))

    def derive(self, use: str, path: Sequence[tuple[str, Any]], label: str, operand: object) -> str:
        """Adds an output that `_runtime.derived` computes. Its key describes it, as in `berth_rows_gt_9`."""
        assert self.call
        derived = self.call.message.setdefault("derived", {})
        entry = [use, self.call.path(path), label, self.call.argument(operand)]
        words = [*(key for action, key in path if action != "unpack"), use, operand]
        text = "_".join(str(word) for word in words if isinstance(word, (str, int, float)))
        base = f"berth_{re.sub('[^A-Za-z0-9]+', '_', text)[:40]}"
        key = _unused(base, "_", lambda key: derived.get(key, entry) != entry)
        derived[key] = entry
        return key

    def upstream(self) -> set[Node]:
        """Returns all nodes that this one waits for, directly or not."""
        found: set[Node] = set()
        pending = [self]
        while pending:
            node = pending.pop()
            direct = {*node.after, *node.after_each, *(node.members if node is not self else ())}
            group = node.scope.group
            while group:
                direct.update(group.after)
                group = group.scope.group
            pending += direct - found
            found |= direct
        return found


class Graph:
    def __init__(self, root: Path, params: Mapping[str, Variable], stop_at: str | None) -> None:
        self.params = params
        self.nodes: dict[str, Node] = {}
        self.scope = Scope()
        self.last_if: tuple[Scope, int, Condition] | None = None
        """The scope, the number of nodes and the condition at the end of the last `if_` block."""
        self._root, self._stop_at = root, stop_at

    @contextmanager
    def within(self, **changes: Any) -> Iterator[None]:
        outer, self.scope = self.scope, replace(self.scope, **changes)
        try:
            yield
        finally:
            self.scope = outer

    def named_in(self, pattern: re.Pattern[str], text: str) -> list[Node]:
        return [self.nodes[name] for name in pattern.findall(text) if name in self.nodes]

    def add_step(self, name: str, fields: Mapping[str, Any]) -> Step:
        return Step(self._add(name, fields, None))

    def call(
        self,
        target: _Decorated[..., Any],
        args: Sequence[object],
        kwargs: dict[str, Any],
        items: Items | None = None,
    ) -> Any:
        function = target.__wrapped__
        node = self._add(target._name or default_name(function), target._fields, items)
        if isinstance(target, GroupFunction):
            conditions, node.conditions = tuple(node.conditions), []
            with self.within(group=node, items=node.items, conditions=conditions):
                returned = function(*args, **kwargs)
            if not node.members:
                raise GraphError(f"the group `{node.name}` calls no task")
            return Handle(node) if returned is None else _leave_group(node, returned, items)
        node.call, node.is_branch = Call(node, function, self._root), isinstance(target, BranchFunction)
        if node.name == self._stop_at:
            raise Reached
        node.call.bind(args, kwargs)
        return Result(node)._collected(items) if items else Result(node)

    def map(self, target: Any, values: Any, kwargs: dict[str, Any]) -> Any:
        if self.scope.items:
            raise GraphError(
                "a mapped group cannot contain another `map`; map over a list of all combinations"
            )
        items, item = _items_of(values)
        if items.follows and (allowed := items.follows.setting("allow_failure")):
            # A failed item has no result, so it stops there and counts as failed here too.
            allowed = "100%" if allowed is True else allowed
            items.follows.fields["allow_failure"] = allowed
            target = target.options(**{"allow_failure": allowed, **target._fields})
        # A spec cannot have `count: 0`.
        with self.within(conditions=self.scope.conditions if items.count else ("false",)):
            return self.call(target, *with_item(target.__wrapped__, item, kwargs), items)

    def _add(self, name: str, given: Mapping[str, Any], items: Items | None) -> Node:
        name = _unused(name, "-", self.nodes.__contains__)
        node = Node(self, name, self.scope, items or self.scope.items, conditions=list(self.scope.conditions))
        fields = dict(given)
        after = fields.pop("after", [])
        for entry in after if isinstance(after, (list, tuple)) else [after]:
            if isinstance(entry, str) and entry not in self.nodes:
                raise GraphError(f"`{name}` cannot run after `{entry}`, which the job has not called yet")
            node.after += [self.nodes[entry]] if isinstance(entry, str) else nodes_of(entry)
        if "if_" in fields:
            node.conditions.append(Condition.of(fields.pop("if_"))._text)
        if "files" in fields:
            fields["files"] = {path: _file(node, content) for path, content in fields["files"].items()}
        node.fields = to_templates(fields, node)
        if items:
            node.fields["count"] = items.count or 1
            if not items.follows and isinstance(items.count, str):
                node.read_template(items.count)
        if node.items:
            sources = self.named_in(_TASK_IN_TEMPLATE, str(node.items.count))
            node.uses_run_dir |= any(source.uses_run_dir for source in sources)
        self.nodes[name] = node
        if self.scope.group:
            self.scope.group.members.append(node)
        return node

    def finish(self) -> None:
        """Adds what depends on the whole graph, because `>>` can follow a call at any time."""
        for node in self.nodes.values():
            # A redundant dependency would count towards a trigger rule such as `one_success`.
            for source in self.named_in(_TASK_IN_CONDITION, " ".join(node.conditions)):
                if source.items or source not in node.upstream():
                    node.depend_on(source)
            follows = node.items and node.items.follows
            if follows and not node.members and follows not in node.upstream():
                node.depend_on(follows)
        for node in self.nodes.values():
            if node.is_branch:
                self._add_branch_conditions(node)

    def _add_branch_conditions(self, branch: Node) -> None:
        choices = {n: n.upstream() for n in self.nodes.values() if branch in (*n.after, *n.after_each)}
        if not choices:
            raise GraphError(
                f"`{branch.name}` has nothing to choose from; write `{branch.name}() >> [a(), b()]`"
            )
        # As in Airflow, a join is not skipped for also being directly downstream of the branch.
        enabled = {
            choice.name: [
                other.name for other in choices if any(map(choice.contains, [other, *choices[other]]))
            ]
            for choice in choices
        }
        key = Result(branch)._derive("branch", enabled)
        for choice in choices:
            choice.conditions.append(f"'{choice.name}' in tasks['{branch.name}'].values.{key}")


def with_item(
    function: Callable[..., object], item: object, kwargs: dict[str, Any]
) -> tuple[list[object], dict[str, Any]]:
    """Returns the arguments for one item of a `map`."""
    names = list(inspect.signature(function).parameters)
    free = [name for name in names if name not in kwargs]
    return ([], {**kwargs, free[0]: item}) if free and free[0] != names[0] else ([item], kwargs)


def to_templates(value: Any, reader: Node | None = None) -> Any:
    """Replaces the placeholders in spec fields with variables."""
    if isinstance(value, Placeholder):
        if reader and isinstance(value, Result):
            reader.read(value)
        value = value._template() if isinstance(value, Value) else value._reject()
    if isinstance(value, Mapping):
        return {key: to_templates(item, reader) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_templates(item, reader) for item in value]
    if reader and isinstance(value, str):
        reader.read_template(value)
    return value


def _file(reader: Node, content: object) -> object:
    if not isinstance(content, Result):
        return content
    reader.read(content)
    return {"output": content._reference("file")}


def _items_of(values: Any) -> tuple[Items, Value]:
    if isinstance(values, Result) and values._items and len(values._path) == 1:
        item = Result(values._producer)
        item._path = values._path[0][1]
        return Items(values._items.count, follows=values._producer), item
    if isinstance(values, Result):
        return Items(f"${{{values._reference('items')}}}"), Item(source=values)
    if isinstance(values, Variable) and values._item_kind:
        return Items(values._template()), Variable("task.value", values._item_kind)
    if isinstance(values, (Placeholder, str, bytes, Mapping, set, frozenset)):
        what = values._label if isinstance(values, Placeholder) else f"a {type(values).__name__}"
        raise GraphError(f"`map` requires a list, not {what}")
    if isinstance(values, range) and values == range(len(values)):
        return Items(len(values)), Variable("task.index", "integer")
    values = list(values)
    if not values:
        return Items(0), Variable("task.index", "text")
    if all(type(value) is str and _SIMPLE_ITEM.fullmatch(value) for value in values):
        return Items(values), Variable("task.value", "text")
    if all(type(value) is int for value in values):
        return Items(list(map(str, values))), Variable("task.value", "integer")
    return Items(len(values)), Item(values)


def _leave_group(group: Node, value: Any, items: Items | None) -> Any:
    """Returns what a group function returned, as its caller sees it. `>>` then applies to the whole group."""
    if isinstance(value, Handle) and (not items or value._node.items is items):
        value = value._collected(items) if items and isinstance(value, Result) else copy.copy(value)
        value._node = group
        return value
    if items:
        raise GraphError(f"the mapped group `{group.name}` can return only one result of its own tasks")
    if type(value) in (list, tuple):
        return type(value)(_leave_group(group, item, None) for item in value)
    return value


def _unused(base: str, separator: str, is_taken: Callable[[str], bool]) -> str:
    name, number = base, 1
    while is_taken(name):
        number += 1
        name = f"{base}{separator}{number}"
    return name

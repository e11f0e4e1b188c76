"""What a job function can call besides task functions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any

from .. import _context
from .._errors import GraphError
from .placeholders import link

if TYPE_CHECKING:
    from typing import Unpack

    from .._fields import TaskFields
    from .graph import Graph


def add_task(name: str, **fields: Unpack[TaskFields]) -> Any:
    """Adds a task that is not a function. The return value works with `>>`, and `["KEY"]` is an output."""
    return _graph("add_task").add_step(name, fields)


def notify(
    channel: str,
    text: object,
    *,
    to: str | Sequence[str] = (),
    subject: str | None = None,
    name: str = "notify",
    **fields: Unpack[TaskFields],
) -> Any:
    """Adds a task that sends a message through a channel, and runs on no node.

    Results appear in `text` as in an f-string, and may have several lines. `to` replaces the recipients of an
    email channel.

        berth.notify("mail", f"Loaded {load():,} rows", to=["ann@example.org", berth.var("oncall")])
    """
    message = {"channel": channel, "text": text}
    if not isinstance(to, (list, tuple)) or to:
        message["to"] = to
    if subject is not None:
        message["subject"] = subject
    return _graph("notify").add_step(name, {**fields, "notify": message})


def chain(*calls: object) -> None:
    """Runs each call, or list of calls, after the previous one. Unlike `>>`, it passes type checks."""
    if not _context.recorder():
        return

    # An empty list would break the chain, so its neighbors are linked directly.
    calls = tuple(call for call in calls if not isinstance(call, (list, tuple)) or call)
    for upstream, downstream in zip(calls, calls[1:]):
        link(upstream, downstream)


@contextmanager
def if_(condition: object) -> Iterator[None]:
    """Skips the tasks of a `with` block unless a parameter, result, comparison or CEL string is true.

    For example:

        with berth.if_((count() > 1000) & ~dry_run):
            bulk_load()
    """
    graph = _graph("if_")
    test = graph.condition(condition)
    with graph.within(conditions=(*graph.scope.conditions, test._text)):
        yield
    graph.last_if = (graph.scope, len(graph.nodes), test)


@contextmanager
def else_() -> Iterator[None]:
    """Runs the tasks of a `with` block if the condition of the preceding `if_` block is false."""
    graph = _graph("else_")
    if not graph.last_if or graph.last_if[:2] != (graph.scope, len(graph.nodes)):
        raise GraphError("`berth.else_` must directly follow a `berth.if_` block")

    test = graph.last_if[2]
    opposite = (~test)._text
    if written := graph.written.get(test._text):
        graph.written[opposite] = f"not ({written})"

    with if_(opposite):
        yield
    graph.last_if = None


def on_failure() -> AbstractContextManager[None]:
    """Runs the tasks of a `with` block after the job's other tasks, if one of those failed."""
    return _section("on_failure")


def finally_() -> AbstractContextManager[None]:
    """Runs the tasks of a `with` block last, even if the run failed or was cancelled."""
    return _section("finally_")


def _section(name: str) -> AbstractContextManager[None]:
    graph = _graph(name)
    if graph.scope.group or graph.scope.section != "tasks":
        raise GraphError(f"`berth.{name}` applies to the whole job; move it out of the group or block")
    return graph.within(section=name.removesuffix("_"))


def _graph(function: str) -> Graph:
    if not (graph := _context.recorder()):
        raise GraphError(f"`berth.{function}` works only inside a `berth.job` function")
    return graph

"""Turns functions into tasks, and their calls into a job.

The function of a job runs here, once, and only records calls. The functions of tasks run on nodes.
"""

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import date
from typing import Any, Generic, ParamSpec, TypeVar, Unpack, cast

from ._errors import GraphError
from ._later import Later, Result, Step
from ._passing import ITEM, RESULT
from ._script import COMMAND, Code, Script
from ._spec import Job, JobFields, Location, SharedFields, TaskFields, as_text

P = ParamSpec("P")
R = TypeVar("R")

_PARAM_TYPES = {
    str: ("text", "text"),
    int: ("integer", "integer"),
    bool: ("bool", "value"),
    date: ("date", "date"),
}
"""For each type of Python: the type in specs, and the function of `_passing` that reads it."""
_TO_RUN = {"exec", "docker", "constraints"}
"""The fields that say where a function finds its Python."""


@dataclass
class _Graph:
    tasks: dict[str, TaskFields] = field(default_factory=dict)
    scripts: dict[str, Script] = field(default_factory=dict)

    def add(self, wanted: str, fields: TaskFields, script: Script | None = None) -> str:
        name, number = wanted, 1
        while name in self.tasks:
            number += 1
            name = f"{wanted}-{number}"
        if isinstance(earlier := fields.get("after", []), str | Later):
            raise GraphError(f"`after` of `{wanted}` must be a list")
        after = [one._task if isinstance(one, Result) else str(one) for one in earlier]
        if script:
            if script.needs and fields.get("when", "all_success") != "all_success":
                raise GraphError(
                    f"with `when`, `{wanted}` could start without the results that it takes: "
                    "name those tasks in `after`, and pass values in files"
                )
            self.scripts[name] = script
            for needed in script.needs:
                after.append(needed)
                script.follow(self.scripts[needed], self.tasks[needed])
        self.tasks[name] = {**fields, "after": list(dict.fromkeys(after))} if after else fields
        return name

    def elements(self, result: Result) -> str:
        """The variable that has one value for each element of a result."""
        if result._is_array:
            return result._template
        self.scripts[result._task].gives_items = True
        return f"${{tasks.{result._task}.outputs.{ITEM}}}"

    def write(self, job: Job) -> None:
        for name, fields in self.tasks.items():
            if script := self.scripts.get(name):
                fields["files"] = {**fields.get("files", {}), **script.files()}
                program = dict(fields.get("docker") or fields.get("exec", {}))
                program["command"] = [*program.get("command", COMMAND[:1]), *COMMAND[1:]]
                fields["docker" if "docker" in fields else "exec"] = program
            job.add(name, **fields)


_recording: ContextVar[_Graph | None] = ContextVar("berth_graph", default=None)


class TaskFunction(Generic[P, R]):
    """Within a job, a call adds a task and returns a stand-in for its result. Elsewhere it just runs."""

    def __init__(self, function: Callable[P, R], name: str, fields: SharedFields) -> None:
        functools.update_wrapper(self, function)
        self._function, self._name, self._fields = function, name, fields

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        if not (graph := _recording.get()):
            return self._function(*args, **kwargs)
        return cast(R, self._record(graph, Script(self._function), args, kwargs, {}))

    def map(self, values: Sequence[Any], /, **others: Any) -> list[R]:
        """Makes an array: one task for each value, which is its first argument."""
        if not (graph := _recording.get()):
            return [cast(Callable[..., R], self._function)(value, **others) for value in values]
        if isinstance(values, str):
            raise GraphError(f"`{self._name}.map` needs a list, and has got text")
        if not isinstance(values, Later) and len(values) == 0:
            # A spec cannot say `count: 0`, but an array can go over an empty result.
            fields = cast(SharedFields, {key: value for key, value in self._fields.items() if key in _TO_RUN})
            values = TaskFunction(_no_values, f"{self._name}-values", fields)()
        script = Script(self._function)
        own: object
        count: int | str
        if isinstance(values, Result):
            script.needs.append(values._task)
            own, count = Later("task.value", "value"), graph.elements(values)
        else:
            own, count = Code(f"{script.expression(list(values))}[berth_passing.index()]"), len(values)
        return cast(list[R], self._record(graph, script, [own], others, {"count": count}))

    def options(self, name: str | None = None, **fields: Unpack[SharedFields]) -> "TaskFunction[P, R]":
        """The same function with another name or other fields, such as `after`."""
        return TaskFunction(self._function, name or self._name, {**self._fields, **fields})

    def _record(
        self, graph: _Graph, script: Script, args: Sequence[object], kwargs: dict[str, Any], more: TaskFields
    ) -> Result:
        inspect.signature(self._function).bind(*args, **kwargs)
        for value in args:
            script.add_argument(value)
        for name, value in kwargs.items():
            script.add_argument(value, name)
        return Result(
            graph.add(self._name, {**self._fields, **more}, script), RESULT, is_array="count" in more
        )


def task(
    name: str | None = None, **fields: Unpack[SharedFields]
) -> Callable[[Callable[P, R]], TaskFunction[P, R]]:
    """Makes a task of a function. Only its source goes to the node, where `python3` runs it."""
    _expect_name(name, "task")
    return lambda function: TaskFunction(function, name or function.__name__, fields)


def step(name: str, **fields: Unpack[TaskFields]) -> str:
    """Adds a task that is no function to the job that is being recorded. Returns its name, for `after`."""
    if not (graph := _recording.get()):
        raise GraphError("`berth.step` works only in the function of a `berth.job`: use `Job.add` here")
    return Step(graph.add(name, fields))


def job(
    name: str | None = None, *, upload: Location | None = None, **fields: Unpack[JobFields]
) -> Callable[[Callable[..., object]], Job]:
    """Calls a function once, and makes a job of the tasks that it calls. Its arguments are the parameters."""
    _expect_name(name, "job")

    def record(function: Callable[..., object]) -> Job:
        params, arguments = dict(fields.get("params", {})), {}
        for param in inspect.signature(function, eval_str=True).parameters.values():
            declared, arguments[param.name] = _param(param)
            more = params.get(param.name, {})
            if not isinstance(more, Mapping) or declared.keys() & more.keys():
                raise GraphError(f"`params` can only add fields to what the argument `{param.name}` says")
            params[param.name] = {**declared, **more}
        all_fields = fields | {"params": params} if params else fields
        made = Job(name or function.__name__, upload=upload, **all_fields)
        before = _recording.set(graph := _Graph())
        try:
            function(**arguments)
        finally:
            _recording.reset(before)
        graph.write(made)
        return made

    return record


def _no_values() -> list[object]:
    return []


def _param(param: inspect.Parameter) -> tuple[dict[str, str], Later]:
    if param.annotation not in _PARAM_TYPES:
        raise GraphError(f"the parameter `{param.name}` needs one of the types str, int, bool and date")
    if param.default is None:
        raise GraphError(f"the parameter `{param.name}` cannot be None: give it another default, or none")
    kind, reader = _PARAM_TYPES[param.annotation]
    default = {} if param.default is param.empty else {"default": as_text(param.default)}
    return {"type": kind, **default}, Later(f"params.{param.name}", reader)


def _expect_name(name: object, decorator: str) -> None:
    if callable(name):
        raise GraphError(f"write `@berth.{decorator}()`, with parentheses")

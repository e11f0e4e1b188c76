"""Decorators that turn functions into tasks, and their calls into a job.

A job function runs once on the client and only records calls. Task functions run on nodes.
"""

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import date, datetime
from typing import Any, Generic, Literal, ParamSpec, TypeVar, Unpack, cast, get_args, get_origin

from ._deferred import Deferred, ListParam, Result, Step
from ._errors import GraphError
from ._passing import ITEM, RESULT
from ._script import COMMAND, Expression, Script
from ._spec import Job, JobFields, SharedFields, StrPath, TaskFields, as_text

P = ParamSpec("P")
R = TypeVar("R")

_PARAM_TYPES = {
    str: ("text", "text"),
    int: ("integer", "integer"),
    bool: ("bool", "value"),
    date: ("date", "date"),
    float: ("float", "number"),
    datetime: ("timestamp", "timestamp"),
}
"""Maps a Python type to its spec type and to the `_passing` function that parses it."""
_RUNTIME_FIELDS = {"exec", "docker", "constraints"}
"""The fields that determine which Python interpreter runs a function."""


@dataclass
class _Graph:
    tasks: dict[str, TaskFields] = field(default_factory=dict)
    scripts: dict[str, Script] = field(default_factory=dict)

    def add(self, base_name: str, fields: TaskFields, script: Script | None = None) -> str:
        name, number = base_name, 1
        while name in self.tasks:
            number += 1
            name = f"{base_name}-{number}"
        if isinstance(upstream := fields.get("after", []), str | Deferred):
            raise GraphError(f"`after` of `{base_name}` must be a list")
        after = [item._task if isinstance(item, Result) else str(item) for item in upstream]
        if script:
            # The result of an array is the list of whichever items succeeded.
            needs_success = any("count" not in self.tasks[task] for task in script.dependencies)
            needs_success |= "after_each" in fields
            if needs_success and fields.get("when", "all_success") != "all_success":
                raise GraphError(
                    f"with `when`, `{base_name}` could start without the results it depends on; "
                    "list those tasks in `after`, and pass values in files"
                )
            self.scripts[name] = script
            for dependency in script.dependencies:
                after.append(dependency)
                script.inherit_run_dir(self.scripts[dependency], self.tasks[dependency])
        self.tasks[name] = {**fields, "after": list(dict.fromkeys(after))} if after else fields
        return name

    def elements(self, result: Result) -> str:
        """Returns the template variable that has one value per element of a result."""
        if result._is_array:
            return result._template
        self.scripts[result._task].emits_items = True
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
    """A task function. In a job, a call adds a task and returns a placeholder. Elsewhere, it just runs."""

    def __init__(self, function: Callable[P, R], name: str, fields: SharedFields) -> None:
        functools.update_wrapper(self, function)
        self._function, self._name, self._fields = function, name, fields

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        if not (graph := _recording.get()):
            return self._function(*args, **kwargs)
        return cast(R, self._record(graph, Script(self._function), args, kwargs, {}))

    def map(self, values: Sequence[Any], /, **kwargs: Any) -> list[R]:
        """Creates an array with one task per value. The value is passed as the first argument."""
        if not (graph := _recording.get()):
            return [cast(Callable[..., R], self._function)(value, **kwargs) for value in values]
        if isinstance(values, str):
            raise GraphError(f"`{self._name}.map` requires a list, not a string")
        if not isinstance(values, Deferred) and len(values) == 0:
            # A spec cannot have `count: 0`, but an array can map over an empty result.
            fields = cast(
                SharedFields, {key: value for key, value in self._fields.items() if key in _RUNTIME_FIELDS}
            )
            values = TaskFunction(_no_values, f"{self._name}-values", fields)()
        script = Script(self._function)
        element: object
        count: int | str
        if isinstance(values, Result):
            script.dependencies.append(values._task)
            element, count = Deferred("task.value", "value"), graph.elements(values)
        elif isinstance(values, ListParam):
            element, count = values._item, values._template
        else:
            element, count = (
                Expression(f"{script.expression(list(values))}[berth_passing.index()]"),
                len(values),
            )
        return cast(list[R], self._record(graph, script, [element], kwargs, {"count": count}))

    def map_each(self, values: Sequence[Any], /, **kwargs: Any) -> list[R]:
        """Like `map` over the result of another `map`, but each item continues as soon as it is ready."""
        if not (graph := _recording.get()):
            return self.map(values, **kwargs)
        if not (isinstance(values, Result) and values._is_array):
            raise GraphError(f"`{self._name}.map_each` requires the result of `map` or `map_each`")
        item = Result(values._task, RESULT, is_array=False)
        extra: TaskFields = {"count": graph.tasks[values._task]["count"], "after_each": [values._task]}
        return cast(list[R], self._record(graph, Script(self._function), [item], kwargs, extra))

    def options(self, name: str | None = None, **fields: Unpack[SharedFields]) -> "TaskFunction[P, R]":
        """Returns a copy with a different name or different fields, such as `after`."""
        return TaskFunction(self._function, name or self._name, {**self._fields, **fields})

    def _record(
        self, graph: _Graph, script: Script, args: Sequence[object], kwargs: dict[str, Any], extra: TaskFields
    ) -> Result:
        inspect.signature(self._function).bind(*args, **kwargs)
        for value in args:
            script.add_argument(value)
        for name, value in kwargs.items():
            script.add_argument(value, name)
        return Result(
            graph.add(self._name, {**self._fields, **extra}, script), RESULT, is_array="count" in extra
        )


def task(
    name: str | None = None, **fields: Unpack[SharedFields]
) -> Callable[[Callable[P, R]], TaskFunction[P, R]]:
    """Turns a function into a task. Only its source is sent to the node, where `python3` runs it."""
    _expect_name(name, "task")
    return lambda function: TaskFunction(function, name or function.__name__, fields)


def step(name: str, **fields: Unpack[TaskFields]) -> str:
    """Adds a non-function task to the job being recorded. Returns its name, for use in `after`."""
    if not (graph := _recording.get()):
        raise GraphError("`berth.step` works only inside a `berth.job` function; use `Job.add` instead")
    return Step(graph.add(name, fields))


def job(
    name: str | None = None, *, upload: StrPath | None = None, **fields: Unpack[JobFields]
) -> Callable[[Callable[..., object]], Job]:
    """Builds a job from the tasks that a function calls. Its arguments become the job's parameters."""
    _expect_name(name, "job")

    def record(function: Callable[..., object]) -> Job:
        params, arguments = dict(fields.get("params", {})), {}
        for param in inspect.signature(function, eval_str=True).parameters.values():
            declared, arguments[param.name] = _declare_param(param)
            extra = params.get(param.name, {})
            if not isinstance(extra, Mapping) or declared.keys() & extra.keys():
                raise GraphError(f"`params` can only add fields to the argument `{param.name}`")
            params[param.name] = {**declared, **extra}
        all_fields = fields | {"params": params} if params else fields
        result = Job(name or function.__name__, upload=upload, **all_fields)
        token = _recording.set(graph := _Graph())
        try:
            function(**arguments)
        finally:
            _recording.reset(token)
        graph.write(result)
        return result

    return record


def _no_values() -> list[object]:
    return []


def _declare_param(param: inspect.Parameter) -> tuple[dict[str, object], Deferred]:
    if param.default is None:
        raise GraphError(f"the parameter `{param.name}` cannot be None; change or remove its default")
    default = {} if param.default is param.empty else {"default": as_text(param.default)}
    origin, arguments = get_origin(param.annotation), get_args(param.annotation)
    variable = f"params.{param.name}"
    if origin is list and (get_origin(arguments[0]) or arguments[0]) in (str, int, float, dict):
        return {"type": "list", **default}, ListParam(param.name, "text" if arguments[0] is str else "value")
    if origin is Literal and all(isinstance(option, str) for option in arguments):
        return {"type": "choice", "options": arguments, **default}, Deferred(variable, "text")
    if param.annotation not in _PARAM_TYPES:
        raise GraphError(
            f"the parameter `{param.name}` must be annotated as str, int, float, bool, date, datetime, "
            "a Literal of strings, or a list of str, int, float or dict"
        )
    kind, reader = _PARAM_TYPES[param.annotation]
    return {"type": kind, **default}, Deferred(variable, reader)


def _expect_name(name: object, decorator: str) -> None:
    if callable(name):
        raise GraphError(f"write `@berth.{decorator}()`, with parentheses")

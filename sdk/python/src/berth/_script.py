"""Makes the files that run one call of a function on a node. Nothing is pickled: they are plain source."""

import ast
import builtins
import inspect
import math
import symtable
from collections.abc import Callable, Iterator
from importlib.resources import files
from typing import Any

from ._errors import GraphError
from ._later import Later, Result, Step

COMMAND = ["python3", "-u", "berth_task.py"]
_RUN_DIR = "${run.dir}"
_HELPERS = {"output", "params", "progress"}
_HEADER = "from __future__ import annotations\nimport berth\nimport berth_passing\n\n"


class Code(str):
    """An expression that the node evaluates."""


class Script:
    def __init__(self, function: Callable[..., Any]) -> None:
        self._name, self._source = function.__name__, _source(function)
        self._arguments: list[str] = []
        self._inputs: dict[str, str] = {}
        self.needs: list[str] = []
        """The tasks whose results are arguments."""
        self.gives_items = False

    def add_argument(self, value: object, name: str | None = None) -> None:
        expression = self.expression(value)
        self._arguments.append(f"**{{{name!r}: {expression}}}" if name else expression)

    def expression(self, value: object) -> str:
        match value:
            case Code():
                return value
            case Later():
                if isinstance(value, Result):
                    self.needs.append(value._task)
                return self._input(value._template, value._reader)
            case Step():
                raise GraphError(
                    f"the step `{value}` has no result: write `{self._name}.options(after=[...])`"
                )
            case str() if "$${params." in value:
                raise GraphError(
                    f"the `$` before the parameter in {value!r} hides it: add it within the task"
                )
            case dict() if any(isinstance(key, tuple) for key in value):
                raise GraphError(f"`{self._name}` cannot take a tuple as a key along: use text")
            case str() if "${" in value:
                return self._input(value, "text")
            case list() | tuple():
                return f"[{', '.join(map(self.expression, value))}]"
            case dict():
                pairs = (f"{self.expression(key)}: {self.expression(item)}" for key, item in value.items())
                return f"{{{', '.join(pairs)}}}"
            case float() if not math.isfinite(value):
                return f"float('{value}')"
            case _ if value is None or type(value) in (bool, int, float, str):
                return repr(value)
        raise GraphError(
            f"`{self._name}` cannot take {type(value).__name__} along: pass text, numbers, lists and dicts"
        )

    def follow(self, earlier: "Script", its_fields: object) -> None:
        """A result may be a path in the run's directory, and only tasks that name that directory see it."""
        if any(_RUN_DIR in template for template in [*earlier._inputs, str(its_fields)]):
            self._input(_RUN_DIR, "text")

    def files(self) -> dict[str, str]:
        arguments = ", ".join(self._arguments)
        call = f"berth_passing.give(lambda: {self._name}({arguments}), with_items={self.gives_items})"
        sources = {
            COMMAND[-1]: f"{_HEADER}{self._source}\n\nif __name__ == '__main__':\n    {call}\n",
            "berth.py": files("berth").joinpath("_inside.py").read_text("utf-8"),
            "berth_passing.py": files("berth").joinpath("_passing.py").read_text("utf-8"),
        }
        inputs = {path: template for template, path in self._inputs.items()}
        return {path: source.replace("${", "$${") for path, source in sources.items()} | inputs

    def _input(self, template: str, reader: str) -> str:
        """Values reach the node in files of their own, so that none can become code."""
        path = self._inputs.setdefault(template, f"berth_input_{len(self._inputs)}")
        return f"berth_passing.{reader}({path!r})"


def _source(function: Callable[..., Any]) -> str:
    """The definition without its decorator. Refuses a function that needs more than that."""
    name = function.__name__
    try:
        text = inspect.getsource(function)
        # Taking the indentation away would change strings of several lines.
        tree = ast.parse(f"if True:\n{text}" if text[0].isspace() else text)
    except (OSError, TypeError, SyntaxError):
        raise GraphError(f"the source of `{name}` cannot be read: define it with `def` in a file") from None
    found = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and node.name == name)
    definition = next(found, None)
    if not definition or len(definition.decorator_list) > 1 or hasattr(function, "__wrapped__"):
        raise GraphError(f"`{name}` must be a plain `def` without other decorators")
    definition.decorator_list = []
    source = ast.unparse(definition)
    around = {*function.__globals__, *function.__code__.co_freevars}
    there = (set(dir(builtins)) - around) | {"berth", "__name__", name}
    if lacking := sorted(set(_globals(symtable.symtable(_HEADER + source, name, "exec"))) - there):
        raise GraphError(
            f"`{name}` uses {', '.join(lacking)} from outside, and only its own source goes to the node: "
            "import modules within the function, and pass values as arguments"
        )
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(ast.Name("berth"), used) if used not in _HELPERS:
                raise GraphError(
                    f"`{name}` uses berth.{used}, but nodes get only {', '.join(sorted(_HELPERS))}: "
                    "run a program of your own with `berth.step`"
                )
    return source


def _globals(scope: symtable.SymbolTable) -> Iterator[str]:
    yield from (one.get_name() for one in scope.get_symbols() if one.is_global() and one.is_referenced())
    for inner in scope.get_children():
        yield from _globals(inner)

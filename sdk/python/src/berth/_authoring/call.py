"""Encodes one call of a task function, so that a node can carry it out later.

While a job function is recorded, an argument may be a placeholder for something that exists only at run time,
such as a parameter or another task's result. Each placeholder becomes an input file of the task, which is
filled in at run time, and a tagged reference to that file. `_runtime.Files` resolves the references:

    {"$result": [name, is_optional]}               the result of one task
    {"$results": name}                             the results of a mapped task, as a list
    {"$text": file}                                a rendered template, such as "${params.day}"
    {"$parse": [kind, text]}                       that text, converted to a type such as a date
    {"$select": [value, path, label, is_optional]} a part of a value, as in `result["rows"]`

For `load(extract())`, the arguments of `load` are `[{"$result": ["extract", false]}]`.
"""

from __future__ import annotations

import inspect
import sys
import zlib
from collections.abc import Iterator, Sequence
from datetime import date
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any

from .. import _context, _project
from .._errors import GraphError
from .._runtime import DIRECTORY
from .._values import RESULT, CodecError, Encoder
from .guard import captured
from .placeholders import Condition, Handle, Item, Placeholder, Result, Value, Variable, is_template

if TYPE_CHECKING:
    from .graph import Node


class Call(Encoder):
    def __init__(self, node: Node, function: Any, root: Path) -> None:
        super().__init__()
        self.function = function
        self._node = node
        self._root = root
        self.files: dict[str, Any] = {}
        self.message: dict[str, Any] = {}
        """The content of the call file, except for how to find the function."""
        self.directories: list[Path] = []
        """Where the classes of the arguments are imported from."""
        self.fingerprints = _fingerprints(function, root)
        self._has_warned = False

    def bind(self, args: Sequence[object], kwargs: dict[str, Any]) -> None:
        """Checks the arguments against the function's signature, and encodes them into `message`."""
        # A decorator may supply arguments, so only the outermost signature counts.
        signature = signature_of(self.function, follow_wrapped=False)
        try:
            given = signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise GraphError(f"cannot call `{self._node.name}`: {error}") from None

        defaults = {name: p.default for name, p in signature.parameters.items() if name not in given}
        if (context := signature.parameters.get("context")) and context.kind is context.VAR_KEYWORD:
            kwargs = {name: value for name, value in self._context().items() if name not in given} | kwargs

        # The node gets ordinary defaults and closure variables by importing the code. Only those that contain
        # placeholders have to be sent.
        cells = {name: cell.cell_contents for name, cell in closure_cells(self.function)}
        self.message["args"] = self.argument(list(args))
        self.message["kwargs"] = self.argument({**_deferred_among(defaults), **kwargs})
        self.message["captured"] = self.argument(_deferred_among(cells))

    def _context(self) -> dict[str, Any]:
        """The entries of Airflow's task context that have a counterpart."""
        return {
            "params": self._node.graph.params,
            "ds": Variable("run.date", "text"),
            "logical_date": Variable("run.logical_date", "timestamp"),
            "run_id": Variable("run.id", "text"),
        }

    def argument(self, value: object) -> Any:
        try:
            return self.encode(value)
        except CodecError as error:
            raise GraphError(f"cannot pass an argument to `{self._node.name}`: {error}") from None

    def encode(self, value: Any) -> Any:
        if isinstance(value, Value):
            return self._reference(value)
        if isinstance(value, Handle):
            raise CodecError(f"`{value._node.name}` has no result; order it with `>>`")
        if isinstance(value, Condition):
            raise CodecError("a comparison works only as a condition; pass its operands")

        if type(value) is str and is_template(value):
            if "$${params." in value:
                raise CodecError(f"the `$` before the parameter in {value!r} escapes it; add it in the task")
            return self.text(value)
        if type(value) is str and is_template(value.lower()):
            raise CodecError(f"a string method has changed the placeholder in {value!r}; call it in the task")

        if isinstance(value, Path) or type(value) is str:
            self._warn_of_local_path(str(value))
        return super().encode(value)

    def _warn_of_local_path(self, path: str) -> None:
        # This is only a warning, because the path works if the nodes mount this directory.
        if f"{path}/".startswith(f"{self._root}/") and not (_context.call or self._has_warned):
            self._has_warned = True
            print(
                f"warning: `{self._node.name}` receives {path}, but the project is elsewhere on the nodes; "
                f"pass the relative path `{Path(path).relative_to(self._root)}`",
                file=sys.stderr,
            )

    def attach(self, content: Any) -> int:
        raise CodecError("it is too large for a spec; return it from a task")

    def module_name(self, kind: type) -> str:
        name, directories = _project.locate(vars(sys.modules[kind.__module__]), self._root)
        self.directories += directories
        return name

    def text(self, template: str) -> Any:
        """Adds an input file for a template, and returns the reference to it.

        Rendering a template inside the call's JSON would require escaping its value.
        """
        known = (path for path, content in self.files.items() if content == template)
        path = next(known, f"{DIRECTORY}/{len(self.files)}.txt")
        self.files[path] = template
        self._node.read_template(template)
        return {"$text": path.removeprefix(f"{DIRECTORY}/")}

    def _reference(self, value: Value) -> Any:
        """Adds the input file that a placeholder needs, and returns the reference to it."""
        is_optional = False
        if isinstance(value, Result):
            # A task in a group has a name such as `etl.load`. Without dots, the name cannot collide with the
            # directory's other files, such as `call.json` and `0.txt`.
            name = value._producer.name.replace(".", ":")
            self._node.read(value)
            self.files[f"{DIRECTORY}/{name}"] = {"outputs": f"tasks.{value._producer.name}.outputs.{RESULT}"}
            is_optional = bool(self._node.setting("trigger_rule") or value._producer.setting("allow_failure"))
            whole: Any = {"$results": name} if value._items else {"$result": [name, is_optional]}
        elif isinstance(value, Item) and value._values is None:
            self.files[f"{DIRECTORY}/task.value"] = {"outputs": "task.value"}
            whole = {"$result": ["task.value", False]}
        elif isinstance(value, Item):
            # A `map` over a literal list sends the whole list, and each task picks the item at its index.
            index = Variable("task.index", "integer")
            whole = {"$select": self.encode([value._values, [["item", index]], "the item"])}
        else:
            whole = self.text(f"${{{value._name}}}")
            if value._kind != "text":
                whole = {"$parse": [value._kind, whole]}

        path = self.path(value._path)
        return {"$select": [whole, path, value._label, is_optional]} if path else whole

    def path(self, path: Sequence[tuple[str, Any]]) -> list[Any]:
        steps = [[action, self.path(key) if action == "each" else self.argument(key)] for action, key in path]
        return [step for step in steps if step != ["each", []]]


def signature_of(function: Any, follow_wrapped: bool = True) -> inspect.Signature:
    """Returns a signature even if its deferred annotations (PEP 649) name something that is undefined."""
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        options["annotation_format"] = Format.FORWARDREF
    return inspect.signature(function, follow_wrapped=follow_wrapped, **options)


def closure_cells(function: object, seen: set[object] | None = None) -> Iterator[tuple[str, Any]]:
    """Yields the variables that a function captures, directly or through the functions that it captures."""
    seen = set() if seen is None else seen
    if isinstance(function, FunctionType) and function not in seen:
        seen.add(function)
        for name, cell in captured(function).items():
            yield name, cell
            yield from ((f"{name}.{path}", inner) for path, inner in closure_cells(cell.cell_contents, seen))


def _fingerprints(function: Any, root: Path) -> dict[str, int]:
    """Hashes a function's plain captured values and defaults, to tell a loop's functions apart."""
    values = {name: param.default for name, param in signature_of(function).parameters.items()}
    values.update((name, cell.cell_contents) for name, cell in closure_cells(function))
    plain = {name: value for name, value in values.items() if isinstance(value, (str, int, date, Path))}
    return {name: zlib.crc32(repr(value).replace(str(root), "").encode()) for name, value in plain.items()}


def _deferred_among(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if _is_deferred(value, set())}


def _is_deferred(value: Any, seen: set[int]) -> bool:
    """Tests whether a value contains anything that is known only at run time."""
    if isinstance(value, Placeholder):
        return True
    if isinstance(value, (str, Path)):
        return is_template(str(value))

    if id(value) in seen:
        return False
    seen.add(id(value))

    if isinstance(value, dict):
        value = [*value, *value.values()]
    elif fields := getattr(type(value), "__dataclass_fields__", None):
        value = [getattr(value, name, None) for name in fields]

    if not isinstance(value, (list, tuple, set, frozenset)):
        return False
    return any(_is_deferred(item, seen) for item in value)

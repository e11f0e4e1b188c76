"""A source map from the fields of a generated spec to the Python code that set them.

Validation reports a path such as `tasks[0].retry.max`, but the user wrote Python. While a job is defined, the
SDK records only a site for each field: the file and line of the call that set it. `_find` later parses that
file, and follows the path through keyword arguments and literals to the text to underline.
"""

from __future__ import annotations

import ast
import functools
import linecache
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

_TASK_LISTS = ("tasks", "on_failure", "finally")


class Origin(NamedTuple):
    """A range within one line. `line` and `column` start at 1, and columns count characters."""

    file: str
    line: int
    column: int
    length: int

    def __str__(self) -> str:
        return f"{self.file.removeprefix(os.getcwd() + os.sep)}:{self.line}"


class Field(NamedTuple):
    pointer: str
    """The path from the top of the spec, such as `/tasks/0/retry`."""
    task: str
    """The full name of the task or group, which is empty for a field of the job."""
    keys: tuple[str, ...]
    """The path from that task or job."""
    value: Any


def walk(value: Any, pointer: str = "", task: str = "", keys: tuple[str, ...] = ()) -> Iterator[Field]:
    """Yields a spec and every value in it, parents first."""
    if len(keys) == 2 and keys[0] in _TASK_LISTS and isinstance(value, Mapping):
        # This is an entry of a list of tasks, so the keys below it are relative to that task.
        task, keys = f"{task}.{value.get('name')}".removeprefix("."), ()
    yield Field(pointer, task, keys, value)

    if isinstance(value, (list, tuple)):
        value = dict(enumerate(value))
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from walk(item, f"{pointer}/{key}", task, (*keys, str(key)))


def split_path(path: str) -> list[str]:
    """Splits the path of a violation, such as `tasks[0].retry`."""
    return re.findall(r"[^.\[\]]+", path)


class SourceMap:
    def __init__(self, job_sites: Mapping[str, tuple[str, int]]) -> None:
        self.sites = {"": job_sites}
        """The result of `_context.call_sites` by the full name of the task. That of the job is empty."""

    def locate(self, task: str, keys: Sequence[str] = ()) -> Origin:
        """Returns where a task's field is set or inherited from, or else where the task is added."""
        while task not in self.sites:
            task = task.rpartition(".")[0]
        own = self.sites[task]
        job = self.sites[""]
        first, *rest = keys or [""]

        # List the arguments that can have produced the field, most specific first. A field whose name is a
        # Python keyword has a trailing underscore, as in `if_`.
        candidates = [(own, [first, *rest]), (own, [f"{first}_", *rest])]
        if first == "python" and rest[:1] in (["requirements"], ["preload"]):
            # The job's list and the task's are merged, so positions in the result say nothing.
            candidates = [(own, rest[:1]), *candidates, (job, rest[:1])]
        if first == "python":
            candidates.append((job, [first, *rest]))
        if first == "env":
            candidates.append((own, ["secrets"]))

        for sites, path in candidates:
            if path[0] in sites:
                return _find(*sites[path[0]], path)
        return _find(*own[""], [])

    def locate_path(self, spec: Mapping[str, Any], path: str) -> Origin:
        """Locates a path into the spec's text."""
        keys = split_path(path)
        pointer = "/".join(["", *keys, ""])
        # The spec may lack the end of the path. Parents come first, so the last match is the deepest.
        *_, field = (field for field in walk(spec) if pointer.startswith(f"{field.pointer}/"))

        # A field that the task does not set may be inherited from the job's `defaults`.
        missing = keys[field.pointer.count("/") :]
        if not field.keys and missing and missing[0] in spec.get("defaults", {}):
            return self.locate("", ["defaults", *missing])
        return self.locate(field.task, field.keys)

    def export(self, spec: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the origin of each value of a spec, by its pointer."""
        return {field.pointer: self.locate(field.task, field.keys)._asdict() for field in walk(spec)}


def _find(file: str, line: int, keys: Sequence[str]) -> Origin:
    """Follows keys through the arguments of the call on a line, as far as they are written out there."""
    calls = _calls_by_line(file).get(line, [])
    members = {name: member for call in calls for name, member in _members(call).items()}
    found = None
    for key in keys:
        if key not in members:
            break
        found, value = members[key]
        members = _members(value)

    if found is None:
        text = linecache.getline(file, line).rstrip()
        return Origin(file, line, len(text) - len(text.lstrip()) + 1, len(text.lstrip()))

    # Offsets in a syntax tree count bytes.
    encoded = linecache.getline(file, found.lineno).rstrip().encode()
    end = found.end_col_offset if found.end_lineno == found.lineno else len(encoded)
    before = encoded[: found.col_offset].decode(errors="replace")
    marked = encoded[found.col_offset : end].decode(errors="replace")
    return Origin(file, found.lineno, len(before) + 1, len(marked))


def _members(node: ast.expr) -> dict[str, tuple[ast.expr | ast.keyword, ast.expr]]:
    """Returns the node to underline and the value, for each member of a call or a literal."""
    if isinstance(node, ast.Call):
        return {keyword.arg: (keyword, keyword.value) for keyword in node.keywords if keyword.arg}
    if isinstance(node, ast.Dict):
        pairs = zip(node.keys, node.values)
        return {str(key.value): (key, value) for key, value in pairs if isinstance(key, ast.Constant)}
    if isinstance(node, (ast.List, ast.Tuple)):
        return {str(index): (item, item) for index, item in enumerate(node.elts)}
    return {}


@functools.lru_cache(maxsize=64)
def _calls_by_line(file: str) -> dict[int, list[ast.Call]]:
    """Indexes calls by the lines that a frame may report for them, innermost first."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):
        return {}

    calls: dict[int, list[ast.Call]] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            for line in {node.lineno, node.func.end_lineno or node.lineno}:
                calls.setdefault(line, []).insert(0, node)
    return calls

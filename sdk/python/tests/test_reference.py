"""Generates the Python API reference from the docstrings. Set `UPDATE_GOLDEN=1` to rewrite the page."""

import ast
import inspect
import os
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import berth

PACKAGE = Path(__file__).parents[1] / "src/berth"
PAGE = Path(__file__).parents[3] / "docs/reference/python.md"
INTRODUCTION = """# Python API reference

Generated from the docstrings of the `berth` package. `fields` are those of the [job spec](spec.md).
For examples, see the guides to [jobs](../guides/python.md) and the [client](../guides/python-client.md)."""
SECTIONS = {
    "Jobs": [
        "_decorators",
        "_authoring/blocks",
        "_authoring/placeholders",
        "_authoring/previous",
        "_dbt/group",
        "_spec",
    ],
    "Inside a task": ["_task", "_values/tagged"],
    "Clients": ["_sync", "_client", "_views", "_settings", "_batches", "_logs"],
    "Errors": ["_errors"],
    "berth.airflow": ["airflow"],
    "berth.testing": ["testing"],
}
CLIENT_BASES = ["_requests", "_settings", "_batches"]
Function = ast.FunctionDef | ast.AsyncFunctionDef


def definitions(body: list[ast.stmt]) -> Iterator[tuple[str, ast.stmt, str]]:
    """Yields names, nodes and docstrings. A variable's docstring follows its assignment (PEP 257)."""
    for node, following in zip(body, [*body[1:], None], strict=True):
        match node, following:
            case (ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef()) as named, _:
                yield named.name, node, ast.get_docstring(named) or ""
            case (
                ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)),
                ast.Expr(ast.Constant(str(text))),
            ):
                yield name, node, inspect.cleandoc(text)
            case ast.AnnAssign(target=ast.Name(name)), _:
                yield name, node, ""


def signature(name: str, node: ast.stmt) -> str:
    if isinstance(node, ast.AnnAssign):
        return f"{name}: {ast.unparse(node.annotation)}"
    if not isinstance(node, Function):
        return name
    if node.returns and "property" in map(ast.unparse, node.decorator_list):
        return f"{name}: {ast.unparse(node.returns)}"
    arguments = re.sub(r"^(self|cls)\b(, /)?(, )?", "", ast.unparse(node.args))
    # These exist only to explain a mistake.
    arguments = re.sub(r", \*+_+: NoReturn", "", arguments)
    result = ast.unparse(node.returns) if node.returns else "None"
    return f"{name}({arguments})" + ("" if result == "None" else f" -> {result}")


def describe_class(node: ast.ClassDef, module: dict[str, ast.stmt]) -> Iterator[str]:
    inherited: list[str] = []
    for base in map(ast.unparse, node.bases):
        parent = module.get(base)
        if base not in dir(berth) and isinstance(parent, ast.ClassDef):
            inherited += describe_class(parent, module)
        else:
            yield f"Extends `{base}`."
    for name, member, text in definitions(node.body):
        label = node.name if name == "__init__" else name
        is_internal = isinstance(member, Function) and not text and name != "__init__"
        if not label.startswith("_") and not is_internal:
            yield f"- `{signature(label, member)}`\n{textwrap.indent(text, '  ')}".rstrip()
    yield from inherited


def read_module(path: str) -> list[tuple[str, ast.stmt, str]]:
    return list(definitions(ast.parse((PACKAGE / f"{path}.py").read_text()).body))


def describe_module(path: str) -> Iterator[str]:
    found = read_module(path)
    known = [definition for base in CLIENT_BASES for definition in read_module(base)] + found
    for name, node, text in found:
        if name.startswith("_") or (path.startswith("_") and name not in dir(berth)):
            continue
        yield f"### `{name}`"
        if signature(name, node) != name:
            yield f"`{signature(name, node)}`"
        if text:
            yield text
        if isinstance(node, ast.ClassDef):
            yield from describe_class(node, {key: value for key, value, _ in known})


def test_reference_is_up_to_date() -> None:
    parts = [INTRODUCTION]
    for title, paths in SECTIONS.items():
        parts += [f"## {title}", *(part for path in paths for part in describe_module(path))]
    assert [name for name in dir(berth) if f"### `{name}`" not in parts] == []
    page = "\n\n".join(parts) + "\n"
    if "UPDATE_GOLDEN" in os.environ:
        PAGE.write_text(page)
    assert PAGE.read_text() == page, "python.md is out of date; rerun with UPDATE_GOLDEN=1"

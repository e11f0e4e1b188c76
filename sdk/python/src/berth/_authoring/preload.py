"""Chooses the modules that a node imports once for the function tasks of a run."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

RUNTIME = ["berth._runtime", "berth._decorators"]
_LIBRARIES = ("numpy", "pandas", "pyarrow")
"""These are slow to import, and safe to fork. Polars, for example, starts a thread."""


def leading_libraries(module_name: str) -> list[str]:
    """Returns the libraries that a module and its packages import before they run any other code.

    Such code could set a variable that a library reads when it is imported, such as `OMP_NUM_THREADS`.
    """
    if module_name == "berth._dbt.runner":
        return ["berth._dbt.warm_up"]

    file = getattr(sys.modules.get(module_name), "__file__", None)
    if not file:
        return []

    files = [Path(file)]
    for directory in files[0].parents:
        if not (directory / "__init__.py").exists():
            break
        files.insert(0, directory / "__init__.py")

    libraries = set()
    for package in _imported_packages(files):
        if package in _LIBRARIES and not Path(file).with_name(f"{package}.py").exists():
            libraries.add(package)
        elif package != "berth" and package not in getattr(sys, "stdlib_module_names", ()):
            break
    return sorted(libraries)


def _imported_packages(files: list[Path]) -> Iterator[str]:
    """Yields the top-level name of each import, up to the first statement of another kind."""
    for file in files:
        try:
            statements = _parse(file.read_bytes())
        except (OSError, SyntaxError, ValueError):
            return

        for statement in statements:
            # A lazy import happens only after the code that follows it (PEP 810).
            if getattr(statement, "is_lazy", False):
                continue
            if isinstance(statement, ast.Import):
                yield from (alias.name.partition(".")[0] for alias in statement.names)
            elif isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
                yield statement.module.partition(".")[0]
            elif not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)):
                return


@cache
def _parse(source: bytes) -> list[ast.stmt]:
    return ast.parse(source).body

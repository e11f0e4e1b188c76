"""Finds the directory that is uploaded with a job, and the names under which nodes import its modules."""

from __future__ import annotations

import re
import sysconfig
from pathlib import Path
from typing import Any

from ._errors import GraphError

ENTRY_POINT = ".berth/run.py"
_ENTRY_POINT_TEXT = """\
import os

from berth._runtime import main

if __name__ == "__main__":
    main(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
"""
_PACKAGE = Path(__file__).parent
_SHIPPED = ("__init__", "_context", "_decorators", "_errors", "_project", "_spec", "_task", "_*/*")
"""The modules that tasks need. They use only the standard library of Python 3.9."""


def runtime_files() -> dict[str, str]:
    files = {ENTRY_POINT: _ENTRY_POINT_TEXT}
    for path in sorted(path for pattern in _SHIPPED for path in _PACKAGE.glob(f"{pattern}.py")):
        files[f".berth/berth/{path.relative_to(_PACKAGE).as_posix()}"] = path.read_text("utf-8")
    return files


def find_root(file: Path) -> Path:
    """Returns the nearest directory in the Git work tree that declares dependencies.

    Without a work tree, only the file's own packages and `src` are left, so that a stray `requirements.txt`
    in a home directory does not upload all of it.
    """
    fallback = _package_parent(file)
    last = fallback.parent if fallback.name == "src" else fallback
    last = next((directory for directory in file.parents if (directory / ".git").exists()), last)
    for directory in file.parents:
        if (directory / "pyproject.toml").is_file() or (directory / "requirements.txt").is_file():
            return directory
        if directory == last:
            break
    return file.parent


def _package_parent(file: Path, root: Path | None = None) -> Path:
    return next(path for path in file.parents if path == root or not (path / "__init__.py").is_file())


def name_of_file(file: Path, root: Path) -> str:
    parts = file.relative_to(_package_parent(file, root)).with_suffix("").parts
    if any("." in part for part in parts):
        raise GraphError(f"cannot import {file}: a module's name cannot contain a dot; rename it")
    return ".".join(parts).removesuffix(".__init__")


def search_path(file: Path, root: Path) -> list[Path]:
    """Returns the directories from which a file imports the project's other modules."""
    directories = dict.fromkeys([_package_parent(file, root), root, root / "src", file.parent])
    return [directory for directory in directories if directory.is_dir()]


def file_of(module: dict[str, Any]) -> Path | None:
    file = Path(module.get("__file__") or "")
    # A symlink to a file is uploaded under its own name.
    return file.parent.resolve() / file.name if file.is_file() else None


def is_installed(file: Path) -> bool:
    is_library = any(file.is_relative_to(path) for path in (sysconfig.get_path("stdlib"), _PACKAGE))
    return is_library or not {"site-packages", "dist-packages"}.isdisjoint(file.parts)


def locate(module: dict[str, Any], root: Path) -> tuple[str, list[Path]]:
    """Returns a module's name on a node, and the project directories that its import needs."""
    file, name = file_of(module), module["__name__"]
    if not file:
        raise GraphError(
            "nodes import tasks from files; move them out of the notebook or prompt into a module"
        )
    if is_installed(file) and not is_installed(root):
        return name, []
    if not file.is_relative_to(root):
        raise GraphError(
            f"{file} is outside the project {root}; move it, or set `upload=` to a common parent"
        )
    if name != "__main__":
        base = file.parents[name.count(".") + (file.stem == "__init__")]
        if base.is_relative_to(root):
            return name, [base]
    return name_of_file(file, root), [_package_parent(file, root)]


def has_inline_metadata(file: Path) -> bool:
    """Tests for a PEP 723 block."""
    return bool(re.search(rb"(?m)^# /// script\r?$", file.read_bytes()))

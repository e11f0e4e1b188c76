"""Explains a failed import of one of the user's own modules.

A module may be in the project but not on the search path. If `import helpers` fails and the project has
`lib/helpers.py`, the hint says to import it as `lib.helpers`. `root` is the directory that is uploaded.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from traceback import extract_tb

from .._project import is_installed


def is_in_local_package(name: str, root: Path) -> bool:
    """Tests whether the parent of a dotted module name has been imported from the project."""
    parent = sys.modules.get(name.rpartition(".")[0])
    paths = getattr(parent, "__path__", None) or [getattr(parent, "__file__", None) or ""]
    return any(_is_local(Path(path), root) for path in paths)


def explain_local(error: ModuleNotFoundError, root: Path, outside: Sequence[Path] = ()) -> str | None:
    """Gives the remedy if the module is elsewhere in the project, or in one of the directories `outside`."""
    frames = [frame for frame in extract_tb(error.__traceback__) if "importlib" not in frame.filename]
    if not error.name or not frames:
        return None

    importer = Path(frames[-1].filename)
    if not _is_local(importer, root):
        return None

    # The error names only the first part of a dotted name that is missing.
    written = re.search(rf"\b{re.escape(error.name)}\b(\.\w+)*", frames[-1].line or "")
    name = written[0] if written else error.name

    nearest = [directory for directory in importer.parents if directory.is_relative_to(root)]
    for directory in [*nearest, *_directories(root), *outside]:
        file = _find_module(directory, name)
        # Never suggest the importer itself. If `db/redis.py` fails to `import redis`, the library is missing.
        if not file or importer.is_relative_to(file):
            continue

        if directory in outside:
            return (
                f"`{name}` is {file}, but only {root} is uploaded. To make {directory} the project, "
                "keep it in Git, and put the pyproject.toml or requirements.txt there."
            )

        relative = file.relative_to(root)
        parts = relative.with_suffix("").parts
        if not all(part.isidentifier() for part in parts):
            return f"`{name}` is the project's {relative}. Move it to {file.relative_to(directory)}."
        return f"`{name}` is the project's {relative}. Import it as `{'.'.join(parts).removeprefix('src.')}`."
    return None


def _is_local(path: Path, root: Path) -> bool:
    return path.is_relative_to(root) and not is_installed(path)


def _find_module(directory: Path, name: str) -> Path | None:
    path = directory.joinpath(*name.split("."))
    if os.path.isfile(file := path.with_suffix(".py")):
        return file
    return path if os.path.isdir(path) and any(path.glob("*.py")) else None


def _directories(root: Path) -> Iterator[Path]:
    """Yields the project's directories, except for hidden ones and those of installed packages."""
    for directory, children, _ in os.walk(root):
        yield Path(directory)
        children[:] = sorted(
            name for name in children if not name.startswith((".", "site-packages", "node_modules"))
        )

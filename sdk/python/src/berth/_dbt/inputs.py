"""The files, variables and settings that dbt reads when it parses a project.

`config` is dbt's `RuntimeConfig`, which is also the root project.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

_SETTINGS = ("dbt_project.yml", "packages.yml", "dependencies.yml", "selectors.yml", "vars.yml", ".dbtignore")
_LOCAL_SETTINGS = ("project-root", "target-path", "log-path", "clean-targets", "docs-paths")
"""These differ between tasks. The default of `docs-paths` has a random order."""
_SUFFIXES = (".sql", ".py", ".js", ".csv", ".md", ".yml", ".yaml", ".j2", ".jinja", ".jinja2")


def digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=str).encode()).hexdigest()[:12]


def file_digest(path: Path) -> str:
    state = hashlib.sha256()
    with path.open("rb") as file:
        while block := file.read(1 << 20):
            state.update(block)
    return state.hexdigest()


def strings(value: object) -> Iterator[str]:
    """Yields the scalars of nested mappings and lists as text."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        for item in value:
            yield from strings(item)
    else:
        yield str(value)


def source_files(project: Any) -> list[Path]:
    """Returns the files that dbt reads from a project or package. Its profiles are not among them."""
    root = Path(project.project_root)
    paths = {root / name for name in _SETTINGS}
    for directory in {*project.all_source_paths, *project.test_paths, *project.docs_paths}:
        paths.update(path for path in (root / directory).rglob("*") if path.suffix.lower() in _SUFFIXES)
    return sorted(path for path in paths if path.is_file() and path != root / "profiles.yml")


def packages(config: Any) -> list[Any]:
    """Returns the projects that `dbt deps` has installed."""
    directory = Path(os.path.abspath(config.packages_install_path))
    projects = config.load_dependencies().values()
    return [one for one in projects if Path(os.path.abspath(one.project_root)).parent == directory]


def variables(config: Any, manifest: Any) -> list[object]:
    """Returns the current values of `--vars`, and of the environment variables that the parse has read."""
    names = {*manifest.env_vars, *config.project_env_vars}
    names.update(name for name in os.environ if name.startswith("DBT_ENV_CUSTOM_ENV_"))
    return [config.cli_vars, {name: os.environ.get(name) for name in names}]


def settings(config: Any) -> list[object]:
    """Returns what Jinja sees as `target`, which has no password, and each rendered `dbt_project.yml`."""
    projects = [config, *sorted(packages(config), key=lambda package: package.project_name)]
    rendered = [
        {key: value for key, value in project.to_project_config().items() if key not in _LOCAL_SETTINGS}
        for project in projects
    ]
    return [config.to_target_dict(), rendered]


def fingerprint(config: Any, manifest: Any) -> str:
    """Returns a digest that changes whenever a new parse could differ from the manifest."""
    files = {
        f"{name}/{os.path.relpath(path, project.project_root)}": file_digest(path)
        for name, project in config.load_dependencies().items()
        for path in source_files(project)
    }
    # YAML allows keys of mixed types, which JSON cannot sort.
    return digest([files, variables(config, manifest), json.dumps(settings(config), default=str)])

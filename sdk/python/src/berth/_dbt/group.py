"""Adds the tasks of a dbt project to the job that is being recorded.

The job's graph must be known when it is applied, so a subprocess has dbt parse the project on this machine
and divide it into tasks (see `runner`). Parameters and credentials exist only at run time, so that parse gets
dummy values, called stand-ins.

In a run, a first task parses the project with the real values and passes the result to the others. Each of
them checks that the graph is still the one that was recorded, and builds its part.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .. import _context
from .._authoring.blocks import _graph
from .._authoring.placeholders import Computed, Placeholder, Variable
from .._decorators import group, task
from .._errors import GraphError
from .._runtime import derived
from .._spec import as_text
from .._task import _env_name, secret_variable
from . import runner
from .inputs import digest

if TYPE_CHECKING:
    from typing import Unpack

    from .._authoring.graph import Graph
    from .._decorators import FunctionFields
    from .._spec import StrPath

_GROUP_FIELDS = ("after", "trigger_rule", "if_", "allow_failure")
_CONNECTION_FIELDS = ("HOST", "PORT", "DATABASE", "USER", "PASSWORD", "SSLMODE", "URL")
_NAME_MAX = 63
_FULL_NAME_MAX = 96
_MEMORY = "512Mi"
_CPU = "750m"
"""Each concurrent task imports dbt again, so a node should run about one for each core."""
_PARSE_TASK = "parse-project"
_WRITE_PLAN = """\
import sys
sys.path[:] = [sys.argv[1], *filter(None, sys.path)]
from berth._dbt.runner import write_plan
del sys.path[0]
write_plan(*sys.argv[2:])
"""
_TEMPLATE = re.compile(r"(?<!\$)\$\{([^}]*)\}")
_TEXT_STAND_IN = "12345"
"""This is also valid where a profile expects a number, such as a port."""
_STAND_INS = {
    "integer": 1,
    "float": 1.0,
    "bool": False,
    "date": "2000-01-01",
    "timestamp": "2000-01-01 00:00:00+00:00",
    "json": [],
    "dates": [],
}


def dbt(
    project: StrPath = ".",
    *,
    name: str = "dbt",
    select: str | None = None,
    exclude: str | None = None,
    selector: str | None = None,
    target: str | None = None,
    vars: Mapping[str, object] | None = None,
    full_refresh: bool = False,
    single_task: bool = False,
    **fields: Unpack[FunctionFields],
) -> Any:
    """Adds a group with a task for each model, seed and snapshot of a dbt project, including its tests.

        @berth.job
        def nightly():
            berth.dbt("analytics", select="tag:nightly", connections=["warehouse"])

    `project` is relative to the uploaded directory. The arguments from `select` to `full_refresh` are those
    of `dbt build`, and `single_task` runs that command as one task instead. `after`, `trigger_rule`, `if_`
    and `allow_failure` apply to the group, and other fields to each task. The return value works with `>>`.
    """
    graph = _graph("dbt")
    path = (graph.root / project).resolve()
    if not path.is_relative_to(graph.root) or not (path / "dbt_project.yml").is_file():
        raise GraphError(f"cannot find {Path(project, 'dbt_project.yml')} in the upload of {graph.root}")
    directory = path.relative_to(graph.root).as_posix()

    selection = {"select": select, "exclude": exclude, "selector": selector, "target": target}
    given = {**selection, "vars": vars, "full_refresh": full_refresh}
    options = {key: value for key, value in given.items() if value is not None and value is not False}

    shared: dict[str, Any] = dict(fields)
    if "memory" not in graph.defaults.get("resources", {}):
        shared["resources"] = {"memory": _MEMORY, **shared.get("resources", {})}
    _warn_of_ignored_variables(options, shared, graph)
    if single_task:
        _add_packages_of_single_task(path, options, shared, graph)
        return task(name, **shared)(runner.dbt_build)(directory, options)

    for key, value in selection.items():
        if value is not None and not _is_constant(value):
            raise GraphError(
                f"`{key}` decides which tasks the job has; pass a constant string, or set `single_task=True`"
            )

    tasks = _read_project(path, options, shared, graph)
    if not tasks:
        raise GraphError(f"dbt selects nothing to build in {path}; check the selection with `dbt list`")

    resources = shared.get("resources", {})
    if not {"cpu", "cpu_max"} & {*graph.defaults.get("resources", {}), *resources}:
        shared["resources"] = {"cpu": _CPU, **resources}
    graph_digest = runner.graph_digest(tasks)
    group_fields = {key: shared.pop(key) for key in _GROUP_FIELDS if key in shared}

    def add_tasks() -> None:
        parsed = task(_PARSE_TASK, **shared)(runner.dbt_parse)(directory, options)
        calls: dict[str, object] = {}
        for key, planned in tasks.items():
            after = [calls[upstream] for upstream in planned.after]
            task_name = _task_name(planned.name, graph.scope.prefix)
            function = task(task_name, after=after, **shared)(runner.dbt_build)
            calls[key] = function(directory, options, key, graph_digest, planned.checksum, parsed)

    return group(name, **group_fields)(add_tasks)()


def _warn_of_ignored_variables(options: Mapping[str, Any], fields: Mapping[str, Any], graph: Graph) -> None:
    """Warns of local `DBT_*` variables, which affect the user's own `dbt build` but not the job."""
    if _context.call:
        return

    # `_environment` keeps all local variables except `DBT_*`, so only those can be missing from this set.
    replaced = {*_environment(fields, graph), *(f"DBT_{option.upper()}" for option in options)}
    if ignored := sorted(name for name in os.environ if name not in replaced):
        print(
            f"warning: the job ignores {', '.join(ignored)} from your environment; "
            "pass what it needs in `berth.dbt(env=...)`",
            file=sys.stderr,
        )


def _task_name(name: str, prefix: str) -> str:
    """Makes a dbt name a valid task name. One that is too long is truncated, and gets a hash as a suffix."""
    valid = re.sub("[^a-z0-9_-]", "_", name.lower()).lstrip("_-")
    # The graph appends a number to a name that is taken.
    limit = min(_NAME_MAX, _FULL_NAME_MAX - len(prefix)) - len("-99")
    if 0 < len(valid) <= limit:
        return valid

    suffix = f"-{digest(name)[:6]}"
    return (valid[: max(0, limit - len(suffix))] + suffix).lstrip("-")


def _is_constant(value: object) -> bool:
    return type(value) is str and not _TEMPLATE.search(value)


def _add_packages_of_single_task(
    path: Path, options: Mapping[str, Any], fields: Mapping[str, Any], graph: Graph
) -> None:
    """Adds dbt's installed packages to the upload, if the project has any.

    A single task needs no plan, so a project that cannot be parsed on this machine causes only a warning.
    """
    if not any((path / name).exists() for name in ("packages.yml", "dependencies.yml")):
        return

    known = {key: value for key, value in options.items() if key == "vars" or _is_constant(value)}
    try:
        _read_project(path, known, fields, graph)
    except GraphError as error:
        print(f"warning: dbt packages that Git ignores are not uploaded: {error}", file=sys.stderr)


def _read_project(
    path: Path, options: Mapping[str, Any], fields: Mapping[str, Any], graph: Graph
) -> dict[str, runner.Task]:
    """Has dbt parse the project, adds its packages to the upload, and returns its tasks."""
    with tempfile.TemporaryDirectory() as scratch:
        reply = Path(scratch, "plan.json")
        encoded = json.dumps(_stand_in(options, graph), default=str)
        sdk = str(Path(__file__).parents[2])
        command = [sys.executable, "-c", _WRITE_PLAN, sdk, str(path), encoded, str(reply)]

        environment = _environment(fields, graph)
        process = subprocess.run(command, env=environment, capture_output=True, text=True)
        if process.returncode:
            raise GraphError(f"cannot read the dbt project in {path}: {process.stderr.strip()}")
        sys.stderr.write(process.stderr)
        project = json.loads(reply.read_text())

    _add_package_files([Path(file) for file in project["package_files"]], graph)
    return {key: runner.Task(**planned) for key, planned in project["tasks"].items()}


def _add_package_files(files: list[Path], graph: Graph) -> None:
    """Git usually ignores installed packages, and a local one is a symlink, so the upload would lack them."""
    if outside := next((file for file in files if not file.is_relative_to(graph.root)), None):
        print(
            f"warning: {outside} is outside of the upload; unless the nodes have it, "
            f"set `packages-install-path` to a directory in {graph.root}",
            file=sys.stderr,
        )
        return

    for file in files:
        try:
            graph.extra_files[file.relative_to(graph.root).as_posix()] = file.read_bytes().decode()
        except (OSError, UnicodeError) as error:
            raise GraphError(f"cannot upload {file}: {error}") from None


def _environment(fields: Mapping[str, Any], graph: Graph) -> dict[str, str]:
    """Returns the tasks' variables with stand-ins for credentials, which parsing needs but does not use."""
    connections = fields.get("connections", graph.defaults.get("connections", []))
    if not isinstance(connections, Mapping):
        connections = {name: f"{_env_name(name)}_" for name in _names(connections)}
    credentials = [prefix + field for prefix in connections.values() for field in _CONNECTION_FIELDS]
    credentials += map(secret_variable, _names(fields.get("secrets", [])))

    declared = _stand_in({**graph.defaults.get("env", {}), **fields.get("env", {})}, graph)
    return {
        # The nodes do not have this machine's dbt settings.
        **{name: value for name, value in os.environ.items() if not name.startswith("DBT_")},
        **dict.fromkeys(credentials, _TEXT_STAND_IN),
        **{name: as_text(value) for name, value in declared.items()},
    }


def _names(value: Any) -> list[str]:
    return [value] if isinstance(value, str) else list(value)


def _stand_in(value: Any, graph: Graph) -> Any:
    """Replaces whatever is known only at run time with a constant, of the same type if that is known."""
    if isinstance(value, Computed):
        # A stand-in may lack the key or the form that the computation needs.
        with suppress(LookupError, AttributeError, TypeError, ValueError, ArithmeticError):
            return _evaluate(value, graph)
    if isinstance(value, Placeholder):
        kind = value._kind.rstrip("?") if isinstance(value, Variable) and not value._path else "text"
        return _STAND_INS.get(kind, _TEXT_STAND_IN)
    if isinstance(value, Mapping):
        return {key: _stand_in(item, graph) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_stand_in(item, graph) for item in value]
    if isinstance(value, str):
        return _TEMPLATE.sub(lambda match: as_text(_stand_in_variable(match[1], graph)), value)
    return value


def _evaluate(value: Any, graph: Graph) -> Any:
    """Carries out a computation on stand-ins of the right types."""
    if isinstance(value, Computed):
        whole = derived.compute(value._operation, *_evaluate(value._operands, graph))
    elif isinstance(value, Variable):
        whole = derived.parse(value._kind, as_text(_STAND_INS.get(value._kind.rstrip("?"), _TEXT_STAND_IN)))
    elif type(value) in (list, tuple):
        return type(value)(_evaluate(item, graph) for item in value)
    elif type(value) is dict:
        return {key: _evaluate(item, graph) for key, item in value.items()}
    else:
        return _stand_in(value, graph)
    return derived.select(whole, list(_evaluate(value._path, graph)), value._label)


def _stand_in_variable(name: str, graph: Graph) -> object:
    if name == "spec.dir":
        return graph.root
    if name.startswith("run.date"):
        return _STAND_INS["date"]
    return _stand_in(graph.params.get(name.removeprefix("params."), _TEXT_STAND_IN), graph)

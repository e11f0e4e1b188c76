"""Divides a dbt project into tasks and runs them, through dbt's programmatic invocations (`dbtRunner`).

A node here is one of dbt's (a model, seed, test and so on), and the manifest is dbt's parsed project. There
are three entry points:

- `write_plan` lists the tasks when the job is defined. It runs in a subprocess, because dbt keeps global
  state.
- `dbt_parse` is the first task of a run. It returns the pickled manifest, which saves the others a parse.
- `dbt_build` is every other task. It parses again only if it gets no manifest, or one from other inputs.
"""

from __future__ import annotations

import atexit
import json
import os
import pickle
import re
import signal
import sys
import tempfile
import time
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

from .._values import is_searched
from .checksums import Checksums, is_ephemeral
from .inputs import digest, fingerprint, packages, source_files

_BUILT = ("model", "seed", "snapshot", "function")
_TESTS = ("test", "unit_test")


class DbtError(Exception):
    """dbt has failed, or cannot do what the job describes."""


@dataclass
class Task:
    """One `dbt build`. Its key is the ID of the node that it builds, or is made of those that it tests."""

    name: str
    nodes: list[str]
    after: list[str] = field(default_factory=list)
    checksum: str = ""


def graph_digest(tasks: Mapping[str, Task]) -> str:
    return digest({key: task.after for key, task in tasks.items()})


def plan(nodes: Mapping[str, Any], selected: set[str]) -> dict[str, Task]:
    """Returns the tasks for the selected nodes of a manifest, in a stable topological order."""
    parents = {key: set(node.depends_on_nodes) & nodes.keys() for key, node in nodes.items()}
    # Sets of ancestors would grow with the square of a project's depth, so they are bit masks. `positions`
    # has the bit of each node.
    ancestors: dict[str, int] = {}
    positions: dict[str, int] = {}
    for key in TopologicalSorter(parents).static_order():
        if nodes[key].resource_type not in _TESTS:
            positions[key] = len(positions)
            ancestors[key] = 0
            for parent in parents[key]:
                ancestors[key] |= ancestors[parent] | 1 << positions[parent]

    def mask(keys: set[str]) -> int:
        return sum(1 << positions[key] for key in keys)

    def follows(key: str, upstream: int) -> bool:
        """Tests whether a node is downstream of every node in the mask `upstream`."""
        return ancestors[key] & upstream == upstream

    built = {key for key in selected if nodes[key].resource_type in _BUILT}
    tasks = {key: Task(_name(key), [key]) for key in built}

    # A test can run once all of its inputs are built. If it reads `a` and `b`, and `b` depends on `a`, it
    # runs in the task of `b`. If no input comes last, it gets a separate task, whose inputs `tested` records.
    tested: dict[str, set[str]] = {}
    for test in sorted(key for key in selected if nodes[key].resource_type in _TESTS):
        inputs = parents[test]
        if last := next((key for key in inputs & built if follows(key, mask(inputs - {key}))), None):
            tasks[last].nodes.append(test)
        # `dbt build` runs a unit test only together with its model.
        elif nodes[test].resource_type == "test":
            key = " ".join(["test", *sorted(inputs)])
            name = "-".join(["test", *sorted(map(_name, inputs))])
            tasks.setdefault(key, Task(name, [])).nodes.append(test)
            tested[key] = inputs

    # An ephemeral model builds nothing, so it needs a task only for its tests.
    for key in built:
        if is_ephemeral(nodes[key]) and tasks[key].nodes == [key]:
            del tasks[key]

    # For each node, find the tasks that its readers wait for: its own or, if it has none, those of its
    # parents.
    awaited: dict[str, set[str]] = {}
    for key in ancestors:
        if key in tasks:
            awaited[key] = {key}
        else:
            awaited[key] = {task for parent in parents[key] for task in awaited[parent]}

    barriers = {test: mask(inputs) for test, inputs in tested.items() if inputs}
    for key, task in tasks.items():
        after = {task for parent in tested.get(key, parents.get(key, ())) for task in awaited[parent]}
        # As in `dbt build`, a test blocks the nodes that are downstream of all of its inputs. The dependency
        # is left out if one of the node's upstream tasks already waits for the test.
        blocking = [
            test
            for test, barrier in barriers.items()
            if key in built and follows(key, barrier)
            if not any(follows(upstream, barrier) for upstream in after)
        ]
        task.after = sorted([*after, *blocking])

    order = TopologicalSorter({key: tasks[key].after for key in sorted(tasks)}).static_order()
    return {key: tasks[key] for key in order}


def _name(unique_id: str) -> str:
    """Removes the resource type and the package."""
    return unique_id.split(".", 2)[2]


def _selector(node: Any) -> str:
    """Returns a dbt selector for one node.

    dbt cannot select by ID, and a qualified name alone also matches a directory of that name, so the selector
    intersects several criteria.
    """
    criteria = {
        "fqn": ".".join(node.fqn),
        "file": Path(node.original_file_path).name,
        "package": node.package_name,
        "resource_type": str(node.resource_type),
    }
    # Selectors have no escapes, so a wildcard stands for each special character.
    return ",".join(f"{method}:" + re.sub(r"[\s,+*\[\]]", "?", value) for method, value in criteria.items())


class _Project:
    """The parsed project in the working directory."""

    def __init__(self, options: Mapping[str, Any], scratch: str, parsed: bytes | None) -> None:
        self._flags = ["--target-path", scratch, "--log-path", scratch, "--log-level-file", "none"]
        self._flags += ["--no-write-json", "--no-use-colors", *_flags(options, ["target"])]
        self._flags += ["--vars", json.dumps(options.get("vars", {}), default=str, ensure_ascii=False)]
        self._build_flags = ["--full-refresh"] if options.get("full_refresh") else []

        self._events: set[str] = set()
        # The dates are part of the fingerprint, so a manifest is not reused after midnight. Settings such as
        # `partitions` are often computed from the date while parsing, and must agree with the model's SQL.
        self._dates = [time.gmtime()[:3], time.localtime()[:3]]
        self.selection = _flags(options, ["select", "exclude", "selector"])

        self._manifest: Any = None
        self._tasks: dict[str, Task] | None = None
        if not parsed or not self._restore(parsed):
            print("Parsing the project again, with other inputs." if parsed else "Parsing the project.")
            self._manifest = None
            self._manifest = self._invoke("parse", "--quiet").result

        self.nodes: dict[str, Any] = {}
        for kind in ("nodes", "sources", "unit_tests", "functions", "metrics", "semantic_models"):
            self.nodes.update(getattr(self._manifest, kind, {}))

    @property
    def _config(self) -> Any:
        """The project and the profile of the last invocation."""
        from dbt.adapters.factory import FACTORY

        (adapter,) = FACTORY.adapters.values()
        return adapter.config

    def _fingerprint(self) -> str:
        return digest([fingerprint(self._config, self._manifest), self.selection, self._dates])

    def save(self) -> bytes:
        """Returns the manifest and the plan for other tasks."""
        # The private attributes are a lock, and indexes that dbt builds on demand.
        state = {name: value for name, value in vars(self._manifest).items() if not name.startswith("_")}
        # Planning changes the manifest, so it comes second.
        manifest = pickle.dumps(state)
        return _header() + zlib.compress(pickle.dumps((self._fingerprint(), manifest, self.plan())))

    def _restore(self, parsed: bytes) -> bool:
        """Adopts the result of `save`. Returns false if this task's own parse could differ from it."""
        from dbt.contracts.graph.manifest import Manifest

        if not parsed.startswith(_header()):
            return False
        expected, manifest, tasks = pickle.loads(zlib.decompress(parsed.removeprefix(_header())))
        self._manifest = Manifest()
        vars(self._manifest).update(pickle.loads(manifest))

        # With a manifest, this command only loads the profile and the project's settings.
        self._invoke("parse", "--quiet")
        if self._fingerprint() != expected:
            return False

        # Without a sandbox, each task has the project at another path.
        projects = self._config.load_dependencies()
        for node in self._manifest.nodes.values():
            if node.resource_type == "seed":
                node.root_path = projects[node.package_name].project_root
        self._tasks = tasks
        return True

    def describe(self) -> dict[str, Any]:
        """Returns the tasks with their checksums, and the files of the installed packages."""
        config = self._config
        tasks = self.plan()
        checksums = Checksums(config, self._manifest)
        for task in tasks.values():
            task.checksum = digest([checksums.of(self.nodes[node]) for node in task.nodes])
        files = [os.path.abspath(path) for package in packages(config) for path in source_files(package)]
        return {"tasks": tasks, "package_files": files}

    def _invoke(self, *arguments: str) -> Any:
        from dbt.cli.main import dbtRunner

        runner = dbtRunner(self._manifest, [lambda event: self._events.add(event.info.name)])
        outcome = runner.invoke([*arguments, *self._flags])
        if isinstance(outcome.exception, Exception):
            raise DbtError(f"cannot run `dbt {arguments[0]}`: {outcome.exception}")
        if outcome.exception:
            raise outcome.exception
        return outcome

    def plan(self) -> dict[str, Task]:
        if self._tasks is not None:
            return self._tasks

        output = ["--output", "json", "--output-keys", "unique_id", "--log-level", "none"]
        lines = self._invoke("list", *self.selection, *output).result
        if self._events & {"NoNodesForSelectionCriteria", "SelectorReportInvalidSelector"}:
            print(f"warning: a part of `{' '.join(self.selection)}` matches no dbt node", file=sys.stderr)

        listed = {json.loads(line)["unique_id"] for line in lines} & self.nodes.keys()
        # Unlike `dbt list`, `dbt build` ignores empty files.
        return plan(self.nodes, {key for key in listed if not getattr(self.nodes[key], "empty", False)})

    def build(self, selection: Sequence[str]) -> set[str]:
        """Returns the IDs of the nodes that have run, without hooks."""
        arguments = ["build", *selection, *self._build_flags]
        try:
            outcome = self._invoke(*arguments)
        except DbtError:
            # Retry only if dbt failed after it began to create a schema, and before it ran any hook or node.
            if "SchemaCreation" not in self._events or self._events & {"LogHookStartLine", "NodeStart"}:
                raise
            # In PostgreSQL, one of two concurrent `CREATE SCHEMA IF NOT EXISTS` statements fails.
            print("Starting dbt again, because another task may have created the schema at the same time.")
            outcome = self._invoke(*arguments)

        results = outcome.result.results
        if not outcome.success:
            failed = (one for one in results if one.status not in ("success", "pass", "warn", "skipped"))
            # Spaces within a line stay, because a secret is masked only if it is unchanged.
            messages = (re.sub(r"\s*\n\s*", " ", f"{one.node.name}: {one.message}") for one in failed)
            raise DbtError(";\n".join(messages) or "`dbt build` has failed")
        return {one.node.unique_id for one in results if one.node.resource_type != "operation"}

    def duckdb_file(self) -> Path | None:
        if self._manifest.metadata.adapter_type != "duckdb":
            return None
        path = self._config.credentials.path
        # `:memory:`, `md:` and URLs are not files.
        return None if re.match(r"\w*:", path) else Path(path).expanduser().resolve()


def _header() -> bytes:
    """Identifies the classes in a pickled parse. A retry can have another version of dbt."""
    from dbt.version import __version__

    return f"dbt {__version__}\n".encode()


def _flags(options: Mapping[str, Any], names: Iterable[str]) -> list[str]:
    return [word for name in names if options.get(name) for word in (f"--{name}", options[name])]


@contextmanager
def _open(directory: str, options: Mapping[str, Any], parsed: bytes | None = None) -> Iterator[_Project]:
    os.chdir(directory)
    os.environ.setdefault("DBT_PROFILES_DIR", os.getcwd())
    # Otherwise every task would report itself as a new user, and leave that ID in the project.
    os.environ.setdefault("DBT_SEND_ANONYMOUS_USAGE_STATS", "false")
    with tempfile.TemporaryDirectory() as scratch:
        yield _Project(options, scratch, parsed)


def _lock(database: Path) -> None:
    """Only one process can open a DuckDB file. The adapter may keep it open, so the lock lasts until exit."""
    import fcntl

    descriptor = os.open(f"{database}.lock", os.O_RDWR | os.O_CREAT, 0o666)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        print(f"Waiting for another task to close {database}.")
        fcntl.flock(descriptor, fcntl.LOCK_EX)


def _exit_early() -> None:
    """An exit handler that skips destroying dbt's objects, which takes longer than a small model.

    It hides no later failure, because the agent fails a function task that has not written its result.
    """
    atexit.unregister(_exit_early)
    # Adapters close their connections in such handlers.
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)


def dbt_parse(directory: str, options: dict[str, Any]) -> bytes | None:
    """The function of the group's first task. It parses the project for the others."""
    # A manifest can contain a secret, if only because it names the adapter and the password is `postgres`.
    if is_searched():
        print("The job has secrets, so each task parses the project itself.")
        return None

    with _open(directory, options) as project:
        return project.save()


def dbt_build(
    directory: str,
    options: dict[str, Any],
    key: str = "",
    graph: str = "",
    checksum: str = "",
    parsed: bytes | None = None,
) -> None:
    """The task function. It runs one task of the plan or, without `key`, the whole selection.

    `checksum` is only for the servers, which let no retry keep the result of a task whose call has changed.
    """
    upload = Path.cwd()
    # dbt cancels its running queries on `KeyboardInterrupt`, but not on `berth.Stopped`.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with _open(directory, options, parsed) as project:
        selection = project.selection
        expected: set[str] = set()
        if key:
            tasks = project.plan()
            if graph_digest(tasks) != graph:
                raise DbtError(
                    "cannot run the task: dbt finds other models or dependencies than when the job was "
                    "applied; upload all of the project's files, or set `single_task=True` if its graph "
                    "depends on the run"
                )
            nodes = [project.nodes[node] for node in tasks[key].nodes]
            selection = ["--indirect-selection", "empty", "--select", *map(_selector, nodes)]
            expected = {node.unique_id for node in nodes if not is_ephemeral(node)}

        if database := project.duckdb_file():
            if key and database.is_relative_to(upload):
                raise DbtError(
                    f"cannot share {database.relative_to(upload)}: each task has its own copy of the "
                    "project; set the profile's `path` to a file on a volume or in `${run.dir}`"
                )
            _lock(database)

        finished = project.build(selection)
        if not finished or expected - finished:
            raise DbtError(f"dbt has not run {', '.join(sorted(expected - finished)) or 'any node'}")

    atexit.register(_exit_early)


def write_plan(directory: str, options: str, reply: str) -> None:
    try:
        with _open(directory, json.loads(options)) as project:
            Path(reply).write_text(json.dumps(project.describe(), default=asdict))
    except DbtError as error:
        sys.exit(str(error))
    except ModuleNotFoundError as error:
        sys.exit(f"{error}; add dbt's adapter to the project's dependencies, and install them")

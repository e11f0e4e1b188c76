"""`berth.dbt` with real dbt, DuckDB and PostgreSQL. Every start of dbt takes seconds, so there are few.

`project` is a copy of `examples/dbt`. `record(project, arguments)` returns the tasks that
`berth.dbt(arguments)` creates, by name, and `call` runs one of them without a cluster. `tables` dumps a
database, for comparison with the result of a plain `dbt build`. `cluster.check(directory, line, *texts)` runs
a command line, which must print each text, and must succeed unless `succeeds=False`.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from cluster import NOBODY, ROOT, Cluster, free_address, wait_until, write
from guide import blocks

import berth
from berth import _context
from berth._dbt.runner import dbt_parse
from berth._project import runtime_files
from berth._values import SEARCHABLE_FLAG

pytestmark = pytest.mark.timeout(900)

EXAMPLE = ROOT / "examples/dbt"
PARSE = "parse-project"
PASSWORD = "a-long-passphrase"
TABLES = ["book_loans", "books", "books_history", "genre_loans", "loans"]
DUMP = """
import json, sys
if sys.argv[1].startswith("postgresql:"):
    from psycopg2 import connect
else:
    from duckdb import connect
connection = connect(sys.argv[1])
cursor, tables = connection.cursor(), {}
cursor.execute("select table_schema, table_name from information_schema.tables")
for schema, name in cursor.fetchall():
    if schema in ("main", "library"):
        cursor.execute(f"select * from {schema}.{name}")
        tables[name] = [repr(cursor.description), *sorted(map(repr, cursor.fetchall()))]
print(json.dumps(tables))
"""


def output(*command: str | Path, cwd: Path | None = None, **env: str) -> str:
    process = subprocess.run(command, cwd=cwd, env=os.environ | env, capture_output=True, text=True)
    if process.returncode:
        raise RuntimeError(process.stdout + process.stderr)
    return process.stdout


@pytest.fixture(scope="module")
def venv(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """dbt needs its own environment, because its dependencies conflict with those of mypy."""
    path = tmp_path_factory.mktemp("dbt") / "venv"
    uv = Path(sys.executable).with_name("uv")
    output(uv, "venv", "--python", sys.executable, path)
    # uv reads `[tool.uv]` only from the working directory.
    output(uv, "pip", "install", "--python", path, "--compile-bytecode", "-r", "pyproject.toml", cwd=EXAMPLE)
    return path


@pytest.fixture
def project(venv: Path, tmp_path: Path) -> Path:
    path = tmp_path / "library"
    shutil.copytree(EXAMPLE, path, ignore=shutil.ignore_patterns(".venv", "target", "logs", "*.duckdb"))
    (path / ".venv").symlink_to(venv)
    return path


@pytest.fixture
def postgres() -> Iterator[str]:
    """Returns the address of a server that requires a password."""
    if not (programs := os.environ.get("BERTH_TEST_POSTGRES")):
        pytest.skip("BERTH_TEST_POSTGRES is not set")
    address = free_address()
    host, port = address.split(":")
    with tempfile.TemporaryDirectory() as directory:
        write(Path(directory), {"password": PASSWORD}).chmod(0o777)
        options: dict[str, Any] = {"cwd": directory, "user": NOBODY, "group": NOBODY}
        settings = ["--username=ann", "--pwfile=password", "--auth=scram-sha-256", "--no-locale", "--no-sync"]
        subprocess.run([f"{programs}/initdb", *settings, "--encoding=UTF8", "data"], check=True, **options)
        command = [f"{programs}/postgres", "-F", "-D", "data", "-k", "", "-h", host, "-p", port]
        with subprocess.Popen(command, **options) as server:
            try:
                probe = [f"{programs}/pg_isready", "-h", host, "-p", port]
                wait_until("PostgreSQL", lambda: subprocess.call(probe) == 0)
                yield address
            finally:
                server.send_signal(signal.SIGINT)


def warehouse(postgres: str, database: str) -> dict[str, str]:
    host, port = postgres.split(":")
    settings = dict(HOST=host, PORT=port, USER="ann", PASSWORD=PASSWORD, DATABASE=database, SSLMODE="disable")
    return {f"WAREHOUSE_{name}": value for name, value in settings.items()}


def tables(project: Path, database: str | Path) -> Any:
    return json.loads(output(project / ".venv/bin/python", "-c", DUMP, database))


def write_job(project: Path, arguments: str) -> None:
    head = f"import berth\n@berth.job({project.parent.name!r})\ndef flow(day=berth.RUN_DATE):\n"
    write(project, {"flows.py": f"{head}    berth.dbt({arguments})\n"})


def install_package(project: Path, macros: str) -> None:
    """Links a local package as `dbt deps` does, into a custom directory that Git ignores."""
    package = write(project.parent / "tools", {"dbt_project.yml": "name: tools", "macros/all.sql": macros})
    write(project, {"packages.yml": "packages: [{ local: ../tools }]"})
    append(project / "dbt_project.yml", "packages-install-path: vendor\n")
    append(project / ".gitignore", "vendor\n")
    (project / "vendor").mkdir()
    (project / "vendor/tools").symlink_to(package)


def append(path: Path, text: str) -> None:
    path.write_text(path.read_text() + text)


def python(project: Path, code: str, **env: str) -> str:
    """Runs code with dbt and the part of the SDK that records and runs tasks."""
    # In a directory named `.berth`, the SDK would take this process for a part of a task.
    files = {path.removeprefix(".berth/"): text for path, text in runtime_files().items()}
    sdk = write(project.parent / "sdk", files)
    shutil.copy(Path(berth.__file__).with_name("_dependencies.py"), sdk / "berth")
    return output(project / ".venv/bin/python", "-c", code, cwd=project, PYTHONPATH=str(sdk), **env)


def record(project: Path, arguments: str = "") -> dict[str, Any]:
    write_job(project, arguments)
    (group,) = json.loads(python(project, "import flows; print(flows.flow.text)"))["tasks"]
    return {task["name"]: task for task in group["tasks"]}


def dependencies(tasks: dict[str, Any]) -> dict[str, list[str]]:
    return {name: sorted(set(task["after"]) - {PARSE}) for name, task in tasks.items() if name != PARSE}


def call(project: Path, task: Any, **env: str) -> str:
    *arguments, _parsed = json.loads(task["files"][".berth-call/call.json"])["args"]
    return python(project, f"from berth._dbt.runner import dbt_build; dbt_build(*{arguments!r})", **env)


def attempts(client: berth.Client, run: berth.Run) -> dict[str, int]:
    counts = {task.name.removeprefix("dbt."): len(task.view.attempts) for task in client.tasks(run)}
    return {name: count for name, count in counts.items() if count and name != "dbt"}


def test_retry_on_duckdb_runs_only_the_fixed_model_and_its_descendants(
    cluster: Cluster, client: berth.Client, project: Path
) -> None:
    install_package(project, "{% macro everything() %}true{% endmacro %}")
    write(project, {"tests/packaged.sql": "from {{ ref('books') }} where not {{ tools.everything() }}"})
    output(project / ".venv/bin/dbt", "build", cwd=project)
    expected = tables(project, project / "library.duckdb")
    assert sorted(expected) == TABLES

    # Break `book_loans`. Every task runs once, except for its descendant `genre_loans`.
    file = cluster.dir / "library.duckdb"
    model = project / "models/book_loans.sql"
    correct = model.read_text()
    model.write_text(correct.replace("sum(days)", "sum(weeks)"))
    printed = cluster.check(project, f"berth job run on_duckdb.py -p file={file} --wait", succeeds=False)
    run = next(client.runs("library_duckdb"), None)
    assert run, printed
    first = dict.fromkeys([PARSE, "books", "loans", "books_history", "test-books-loans", "book_loans"], 1)
    assert attempts(client, run) == first, printed
    parsers = [name for name in first if any("Parsing" in x.text for x in client.logs(run, f"dbt.{name}"))]
    assert parsers == [PARSE]
    assert any(
        "DbtError" in line.text and "weeks" in line.text for line in client.logs(run, "dbt.book_loans")
    )
    assert sorted(tables(project, file)) == ["books", "books_history", "loans"]

    # Fix the model. The retry runs it a second time, and `genre_loans` for the first time.
    model.write_text(correct)
    cluster.check(project, "berth job apply on_duckdb.py")
    client.retry(run, current=True)
    assert not any(step.warning for step in client.wait(run).view.steps)
    assert attempts(client, run) == first | {"book_loans": 2, "genre_loans": 1}
    assert tables(project, file) == expected


def test_postgres_gets_the_tables_of_dbt_build(cluster: Cluster, project: Path, postgres: str) -> None:
    url = f"postgresql://ann:{PASSWORD}@{postgres}"
    psql = Path(os.environ["BERTH_TEST_POSTGRES"], "psql")
    for database in ["plain", "models", "single"]:
        output(psql, f"{url}/postgres", "-c", f"create database {database}")
    env = warehouse(postgres, "plain")
    output(project / ".venv/bin/dbt", "build", "--target", "postgres", cwd=project, **env)
    expected = tables(project, f"{url}/plain")
    assert sorted(expected) == TABLES

    # One task per model, with credentials from a connection.
    connection = f"warehouse --tenant acme --kind pg --endpoint {postgres}/models --account ann"
    cluster.berth(f"connection set {connection}", PASSWORD.encode())
    cluster.check(project, "berth job run on_postgres.py --wait")
    assert tables(project, f"{url}/models") == expected

    # A single task, with the password from a secret.
    cluster.berth("secret set dbt/password --tenant acme", PASSWORD.encode())
    env |= {"WAREHOUSE_DATABASE": "single", "WAREHOUSE_PASSWORD": "${secrets.dbt/password}"}
    write_job(project, f"single_task=True, target='postgres', exclude='genre_loans', env={env!r}")
    cluster.check(project, "berth job run flows.py --wait")
    del expected["genre_loans"]
    assert tables(project, f"{url}/single") == expected


def test_task_survives_losing_the_race_to_create_its_schema(project: Path, postgres: str) -> None:
    url = f"postgresql://ann:{PASSWORD}@{postgres}/postgres"
    psql = [f"{os.environ['BERTH_TEST_POSTGRES']}/psql", "-At", url]
    code = "from berth._dbt.runner import dbt_build; dbt_build('.', {'target': 'postgres'})"

    def has_session(condition: str) -> str:
        return output(*psql, "-c", f"select pid from pg_stat_activity where {condition}")

    # dbt cannot see the rival's uncommitted schema, so it creates the schema too, and blocks. The rival's
    # commit then makes that statement fail.
    with ThreadPoolExecutor() as pool, subprocess.Popen(psql, stdin=subprocess.PIPE, text=True) as rival:
        print("begin; create schema library;", file=rival.stdin, flush=True)
        wait_until("the schema", lambda: has_session("backend_xid is not null"))
        task = pool.submit(python, project, code, **warehouse(postgres, "postgres"))
        wait_until("dbt to block", lambda: task.done() or has_session("wait_event_type = 'Lock'"))
        rival.communicate("commit;")
        assert "Starting dbt again" in task.result()
    assert sorted(tables(project, url)) == TABLES


def test_graph_has_the_order_of_dbt_build(project: Path) -> None:
    schema = """
    sources: [{ name: desk, tables: [{ name: visits, columns: [{ name: id, data_tests: [unique] }] }] }]
    models: [{ name: inlined, columns: [{ name: id, data_tests: [unique] }] }]
    """
    files = {
        "models/more.yml": schema,
        "models/inlined.sql": "{{ config(materialized='ephemeral') }} from {{ source('desk', 'visits') }}",
        "models/_Daily.sql": "select {{ modules.datetime.date.fromisoformat(var('day')).year }}",
        "models/monthly.sql": "select {{ modules.datetime.date.fromisoformat(var('first')).year }}",
        "models/empty.sql": "",
        "tests/alone.sql": "select 1 where false",
        "tests/late.sql": "from {{ ref('books') }} anti join {{ ref('genre_loans') }} using (genre)",
    }
    write(project, files | {f"models/{'x' * 70}{n}.sql": "from {{ ref('inlined') }}" for n in (1, 2)})
    variables = "{'day': day, 'first': f'{day.replace(day=1)}'}"
    graph = dependencies(record(project, f"target='postgres', connections='warehouse', vars={variables}"))

    # The two long names differ only beyond the limit of 63 characters, and must still yield two tasks.
    shortened = [name for name in graph if name.startswith("x") and len(name) <= 63]
    assert [graph.pop(name) for name in shortened] == [["inlined"], ["inlined"]]
    assert graph == {
        "books": [],
        "loans": [],
        "books_history": ["books"],
        "test-books-loans": ["books", "loans"],
        "book_loans": ["books", "loans", "test-books-loans"],
        "genre_loans": ["book_loans"],
        "test-desk_visits": [],
        "inlined": ["test-desk_visits"],
        "daily": [],
        "monthly": [],
        "test": [],
    }
    assert not {"target", "logs", ".user.yml"} & set(os.listdir(project))


def test_selection_keeps_indirect_dependencies(project: Path) -> None:
    tasks = record(project, "select='loans+', exclude='book_loans test_name:relationships'")
    assert dependencies(tasks) == {"loans": [], "genre_loans": ["loans"]}
    with pytest.raises(RuntimeError, match="selects nothing"):
        record(project, "select='tag:absent'")
    with pytest.raises(RuntimeError, match="pass a constant string"):
        record(project, "select=day")


def test_edit_changes_only_the_tasks_that_run_the_code(project: Path) -> None:
    # The edit below replaces 111 with 222 everywhere. Each `affected` model reaches a 111 in a different way.
    macros = {
        "outer": "{% if execute %}{{ inner() }}{% endif %}",
        "inner": "111",
        "default__chosen": "111",
        "in_hook": "select 111",
        "unused": "111",
        "stable": "1",
    }
    affected = {
        "nested": "select {{ outer() }}",
        "dispatched": "select {{ adapter.dispatch('chosen')() }}",
        "packaged": "select {{ tools.rate() }}",
        "hooked": "{{ config(post_hook='{{ in_hook() }}') }} select 1",
        "variable": "select {{ var('rate') }}",
        "in_project": "select 1",
        "in_yaml": "select 1",
    }
    unaffected = "{{ config(meta={'id': invocation_id}) }} select {{ stable() }}, {{ var('one') }} as unused"
    install_package(project, "{% macro rate() %}111{% endmacro %}")
    append(project / "dbt_project.yml", "vars: { rate: 111, one: 1 }\n")
    settings = (project / "dbt_project.yml").read_text()
    files = {
        "dbt_project.yml": settings.replace("    +mat", "    in_project: { +post-hook: x111 }\n    +mat"),
        "macros/all.sql": "".join(f"{{% macro {k}() %}}{v}{{% endmacro %}}" for k, v in macros.items()),
        "models/more.yml": "models: [{ name: in_yaml, config: { sql_header: x111 } }, "
        "{ name: unaffected, description: x111 }]",
        "models/unaffected.sql": unaffected,
        "models/documented.sql": "select 1 as id",
    }
    before = record(write(project, files | {f"models/{name}.sql": sql for name, sql in affected.items()}))

    for path in [*files, "vendor/tools/macros/all.sql"]:
        (project / path).write_text((project / path).read_text().replace("111", "222"))
    append(project / "models/returned_loans.sql", "and days > 0")
    append(project / "seeds/loans.csv", "6,1,1")
    documentation = "models: [{ name: documented, description: a, columns: [{ name: id, description: b }] }]"
    after = record(write(project, {"models/documented.yml": documentation}))

    # `loans` has a new row, and `book_loans` inlines the edited ephemeral model `returned_loans`.
    assert list(before) == list(after)
    assert {name for name in before if before[name] != after[name]} == {"loans", "book_loans", *affected}


# `_restore` returns whether a task may use the saved result instead of parsing again.
REUSE = """
import os, pathlib, unittest.mock
from berth._dbt.runner import _open

with _open(".", {}) as project:
    parsed = project.save()

    def is_reused(*flags, **env):
        with unittest.mock.patch.dict(os.environ, env):
            with unittest.mock.patch.object(project, "_flags", [*project._flags, *flags]):
                return project._restore(parsed)

    assert not is_reused("--vars", "{day: 2}")
    assert not is_reused("--target", "postgres")
    assert not is_reused(LIBRARY_FILE="other.duckdb")
    assert not is_reused(TOKEN="other")
    assert not is_reused(OPTIONAL="set")
    with unittest.mock.patch.object(project, "_dates", []):
        assert not is_reused()
    assert is_reused(UNREAD="set")
    pathlib.Path("models/new.sql").write_text("select 1")
    assert not is_reused()
"""


def test_parse_is_shared_only_with_equal_inputs(project: Path) -> None:
    write(project, {"models/env.sql": "select '{{ env_var('TOKEN') }}{{ env_var('OPTIONAL', '') }}'"})
    python(project, REUSE, TOKEN="hunter2", **warehouse("localhost:1", "absent"))


def test_parse_is_not_stored_in_a_job_with_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_context, "call", {"flags": [SEARCHABLE_FLAG]})
    assert dbt_parse(".", {}) is None


def test_task_runs_exactly_its_nodes_or_fails(project: Path, tmp_path: Path) -> None:
    files = {
        "models/a b/shelf.sql": "select 1 as id",
        "models/shelf_rows.sql": "select 1 as id",
        "models/shelf_rows/nested.sql": "select 1 as id",
        "tests/has_no_rows.sql": "select * from {{ ref('shelf') }}",
    }
    tasks = record(write(project, files))
    file = str(tmp_path / "shelves.duckdb")

    # `shelf_rows` also names a directory, whose model `nested` must not be built.
    call(project, tasks["shelf_rows"], LIBRARY_FILE=file)
    with pytest.raises(RuntimeError, match="DbtError: has_no_rows: Got 1 result"):
        call(project, tasks["shelf"], LIBRARY_FILE=file)
    assert sorted(tables(project, file)) == ["shelf", "shelf_rows"]
    with pytest.raises(RuntimeError, match="each task has its own copy"):
        call(project, tasks["books"])
    (project / "models/shelf_rows/nested.sql").unlink()
    with pytest.raises(RuntimeError, match="other models or dependencies"):
        call(project, tasks["books"], LIBRARY_FILE=file)


def test_ignored_variables_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ["DBT_TARGET", "DBT_SCHEMA"]:
        monkeypatch.setenv(name, "prod")
    write(tmp_path, {"dbt_project.yml": ""})

    def warnings(**arguments: Any) -> str:
        @berth.job(upload=tmp_path)
        def flow() -> None:
            berth.dbt(single_task=True, **arguments)

        return capsys.readouterr().err

    assert "ignores DBT_SCHEMA, DBT_TARGET from" in warnings()
    assert not warnings(target="dev", env={"DBT_SCHEMA": "dev"})


def test_guide_shows_the_example() -> None:
    examples = [(EXAMPLE / name).read_text() for name in ["on_duckdb.py", "on_postgres.py"]]
    assert blocks("python", "dbt.md")[:2] == examples

"""Loads into PostgreSQL and MariaDB, with each kind of entry in `berth_checkpoints`.

Each function that makes a load returns the function that continues it. `database` is `pg` or `mysql`, which
is the name of the scheme, of the connection, and of the client in clients.sh.
"""

import shlex
from collections.abc import Callable

from .part import Json, Part, Release, Task, in_run, transfer

HOST = "127.118.0.4"
Continuation = Callable[[], None]

DUMP = """
    mkdir dumps
    "$BERTH_TEST_POSTGRES/pg_dump" -h $HOST -p 6101 -U postgres --no-owner |
        grep -vE '^\\\\(un)?restrict' > dumps/pg.sql
    mariadb-dump --no-defaults -h $HOST -P 6102 -u root --skip-comments --hex-blob shop > dumps/mysql.sql
"""
# A restored table has another incarnation than the one that was loaded, which an upgrade would not cause.
RESTORE = """
    pg < dumps/pg.sql
    pg "UPDATE berth_checkpoints SET value = regexp_replace(value, '(\\"incarnation\\":\\")[^\\"]*',
        '\\\\1' || (SELECT concat(oid, '/', relfilenode) FROM pg_class WHERE oid = to_regclass(destination)))"
    mysql < dumps/mysql.sql
    mysql "UPDATE berth_checkpoints JOIN information_schema.TABLES
        ON TABLE_SCHEMA = 'shop' AND BINARY TABLE_NAME = BINARY destination
        SET value = regexp_replace(value, '(?<=\\"incarnation\\":\\")[^\\"]*', CREATE_TIME)"
"""

# Quotes, control characters, a combining accent, and characters that are invisible, private or unassigned.
AWKWARD = "\"double\" 'single' back\\slash\ttab\r\n\x7f é e\u0301 \u200b\u00a0\ue000 \U0001f600 \u0378"
CASTS = {
    "amount": "round",
    "note": "truncate, strip_nul",
    "day": "zone=Europe/Berlin, zero_date_to_null, format=%d/%m/%Y",
    "customer": "nonzero_is_true",
}
TYPES = {"amount": "decimal(10, 2)", "note": "varchar(20)", "day": "timestamp", "customer": "boolean"}
WATERMARKS: dict[str, Json] = {
    "plain": {},
    "numbered": {"newer_by": "id", "lookback": "0"},
    "masked": {"mask": ["mail"], "mask_key": "key"},
    "converted": {"cast": CASTS, "types": TYPES},
    "shifted": {"cast": {"day": "zone=-02:30, format=%d/%m/%Y"}, "types": {"day": "timestamp"}},
    "added": {"add": {"region": "eu"}},
    "renamed": {"rename": {"mail": "e-mail é"}, "drop": ["day"]},
    "joined": {
        "lookup": [{"from": "customers.csv", "by": "customer", "take": ["name", "city"]}],
        "extract": {"body": "html"},
    },
    "queried": {"query": f"SELECT id, md5(mail) mail, at, note /* {AWKWARD} */ FROM queried", "id": "id"},
}
# Columns of every kind that a plan's digest of the layout describes.
WIDE_COLUMNS = {
    "pg": """a bool, b int2, c int8, d numeric, e numeric(9, 2), f float4, g float8, h varchar(9),
        i char(3), j bytea, k date, l time(3), m timestamp, n timestamptz(0), o uuid, p json, q jsonb,
        r int4[], s inet, t money, u bit(3),
        v tstzrange, w interval day, x mood, y pair, z numeric(5, -2), "é ""quoted\"\"" text,
        twice int GENERATED ALWAYS AS (id * 2) STORED, serial int GENERATED ALWAYS AS IDENTITY""",
    "mysql": """a bool, b tinyint unsigned, c bigint unsigned, d decimal(9, 2), e float, f double, g tinytext,
        h char(3), i binary(4), j blob, k date, l time(3), m datetime(6), n timestamp NULL, o json,
        p enum('a', 'it''s'), q set('x', 'y'), r bit(3), s year, twice int AS (id * 2) STORED""",
}


def record(release: Release) -> None:
    with Part(release, "loads", HOST, ["postgres", "mariadb"]) as part:
        part.write("customers.csv", "customer,name,city\n1,Ann,Oslo\n")
        part.sh(sql("pg", "CREATE TYPE mood AS ENUM ('a', 'it''s'); CREATE TYPE pair AS (x int, y text)"))

        continuations = [
            incremental(part, "pg", "secured", {"row_security": True}),
            stream_to_files(part),
            connector_split(part),
        ]
        for database in ("pg", "mysql"):
            continuations += [incremental(part, database, name, rows) for name, rows in WATERMARKS.items()]
            makers = [regions, append, statements, fields, stream, published_split, interrupted_split]
            continuations += [make(part, database) for make in makers]

        part.sh(DUMP)
        part.freeze(RESTORE)
        for continuation in continuations:
            continuation()


def sql(database: str, text: str) -> str:
    return f"{database} {shlex.quote(text)}"


def load(database: str, name: str, rows: Json, **options: object) -> Task:
    table = f"{database}://{database}/{name}"
    return transfer(table, f"{table}_copy", {"rows": rows, **options})


def show(database: str, name: str) -> str:
    return sql(database, f"SELECT * FROM {name}_copy ORDER BY id")


def add_order(name: str, number: int) -> str:
    values = (
        f"{number}, 'user{number}@example.com', '2025-01-01 {number:02}:00:00', {number}.125, 'note {number}'"
    )
    return f"INSERT INTO {name} VALUES ({values}, '0{number}/01/2025', 1, '<p>text {number}</p>');"


def create_orders(part: Part, database: str, name: str) -> None:
    time = "timestamp" if database == "pg" else "datetime"
    columns = f"mail text, at {time}, amount decimal(10, 3), note text, day text, customer int, body text"
    rows = "".join(add_order(name, number) for number in range(1, 5))
    part.sh(sql(database, f"CREATE TABLE {name} (id int PRIMARY KEY, {columns}); {rows}"))


def incremental(part: Part, database: str, name: str, rows: Json) -> Continuation:
    create_orders(part, database, name)
    task = load(database, name, {"mode": "merge", "newer_by": "at", **rows})
    part.run(in_run(task, name, 1))

    def continuation() -> None:
        # Only a load that reads all rows can see this change.
        hidden = sql(database, f"UPDATE {name} SET note = 'hidden' WHERE id = 1")
        check = show(database, name)
        before = part.sh(check)

        about = f"load of {database}://{name}"
        part.step(
            f"a repeated {about} reads only the row at its watermark",
            in_run(task, name, 2),
            prepare=hidden,
            outputs=["rows=1"],
            check=check,
            found=before,
        )
        found = part.step(
            f"the next {about} also reads the new row",
            in_run(task, name, 3),
            prepare=sql(database, add_order(name, 5)),
            outputs=["rows=2"],
            check=check,
        )
        assert found.startswith(before) and "note 5" in found, found

    return continuation


def regions(part: Part, database: str) -> Continuation:
    """Two queries write separate keys of one table."""
    create_orders(part, database, "regions")
    queries = [f"SELECT * FROM regions WHERE id % 2 = {rest}" for rest in (0, 1)]
    tasks = [
        load(database, "regions", {"mode": "merge", "newer_by": "at", "id": "id", "query": it})
        for it in queries
    ]
    for task in tasks * 2:
        part.run(task)

    def continuation() -> None:
        check = show(database, "regions")
        hidden = sql(database, "UPDATE regions SET note = 'hidden' WHERE id <= 2")
        for task in tasks:
            about = f"a query of {database}://regions keeps its own watermark"
            part.step(about, task, prepare=hidden, outputs=["rows=1"], check=check, found=part.sh(check))

    return continuation


def append(part: Part, database: str) -> Continuation:
    create_orders(part, database, "appended")
    part.sh(sql(database, "CREATE TABLE appended_copy AS SELECT * FROM appended WHERE id < 0"))
    task = load(database, "appended", {"mode": "append"})
    rerun = Task({"transfer": {**task.document["transfer"], "attempt": {"rerun": 1}}})
    for attempt in (task, rerun):
        part.run(in_run(attempt, "append", 1))

    def continuation() -> None:
        count = sql(database, "SELECT count(*) FROM appended_copy")
        for attempt in (task, rerun):
            retry = in_run(attempt, "append", 1, BERTH_ATTEMPT="3")
            part.step(f"a retry appends nothing to {database}", retry, check=count, found="8\n")
        part.step(f"the next run appends to {database}", in_run(task, "append", 2), check=count, found="12\n")

    return continuation


def statements(part: Part, database: str) -> Continuation:
    part.sh(sql(database, "CREATE TABLE payments (id int)"))
    script = [
        [{"text": "INSERT INTO payments VALUES (1)"}],
        [{"text": "SELECT count(*) AS paid FROM payments"}],
    ]
    task = Task({"sql": {"connection": database, "run": script, "transaction": True}})
    part.run(in_run(task, "pay", 1))

    def continuation() -> None:
        count = sql(database, "SELECT count(*) FROM payments")
        for run, about in enumerate(["a retry skips", "the next run executes"], start=1):
            task_of_run = in_run(task, "pay", run)
            outputs = [f"paid={run}"]
            part.step(
                f"{about} its statements in {database}",
                task_of_run,
                outputs=outputs,
                check=count,
                found=f"{run}\n",
            )

    return continuation


def fields(part: Part, database: str) -> Continuation:
    path = f"documents/{database}.ndjson"
    part.write(path, '{"id": 1, "name": "Ann", "phone": "555 123"}\n')
    task = transfer(path, f"{database}://{database}/documents_copy", {"rows": {"mode": "merge", "id": "id"}})
    part.run(in_run(task, "documents", 1))

    def continuation() -> None:
        part.step(
            f"a field that the documents have lost is cleared in {database}",
            in_run(task, "documents", 2),
            prepare=f"""echo '{{"id": 1, "name": "Ann"}}' > {path}""",
            check=sql(database, "SELECT count(*) FROM documents_copy WHERE phone IS NULL"),
            found="1\n",
        )

    return continuation


def records(numbers: range, note: str = "note") -> str:
    return "".join(f"{number},user{number}@example.com,{number}.125,{note}\n" for number in numbers)


def stream_task(source: str, to: str, rows: Json) -> Task:
    """With `exact`, the load fails if it finds that its settings differ from the stored ones."""
    transforms = {"mask": ["mail"], "mask_key": "key", "add": {"region": "eu"}}
    return transfer(source, to, {"rows": {**transforms, **rows}, "exact": True})


def continue_stream(part: Part, name: str, task: Task, check: str) -> None:
    about = f"load of the stream {name}"
    part.step(
        f"a repeated {about} reads nothing", task, outputs=["rows=0"], check=check, found=part.sh(check)
    )
    add = f"printf '{records(range(4, 5))}' >> logs/{name}"
    part.step(f"the next {about} reads the new record", task, prepare=add, outputs=["rows=1"], check=check)


def stream(part: Part, database: str) -> Continuation:
    name = f"stream_{database}"
    part.write(f"logs/{name}", records(range(1, 4)))
    cast = {"amount": "round", "note": "truncate, strip_nul"}
    to = f"{database}://{database}/{name}_copy"
    if database == "pg":
        task = stream_task(f"connector://log/{name}", to, {"mode": "merge", "changes": True, "cast": cast})
    else:
        task = stream_task(f"kafka://broker/{name}", to, {"mode": "append", "cast": cast})
    part.run(task)
    return lambda: continue_stream(part, name, task, show(database, name))


def stream_to_files(part: Part) -> Continuation:
    """The second batch is claimed, but its file is missing, as after a crash."""
    task = stream_task("kafka://broker/events", "events/", {})
    for end in (3, 4):
        part.write("logs/events", records(range(1, end)))
        part.run(task)
    check = "cd events; grep -r '' events-* | sort"
    complete = part.sh(check)
    part.sh("rm events/events-0000000002.ndjson")

    def continuation() -> None:
        part.step(
            "a stream completes its unfinished file", task, outputs=["rows=1"], check=check, found=complete
        )
        continue_stream(part, "events", task, check)

    return continuation


def published_split(part: Part, database: str) -> Continuation:
    create_orders(part, database, "published")
    task = in_run(load(database, "published", {"mode": "append", "splits": 2}), "split", 1)
    part.run(task)

    def continuation() -> None:
        part.step(
            f"a retry finds the receipt of its split load in {database}",
            task,
            outputs=["rows=4"],
            log=" 0 splits read",
            check=sql(database, "SELECT count(*) FROM published_copy"),
            found="4\n",
        )

    return continuation


def interrupt_split(part: Part, database: str, name: str, task: Task, check: str, found: str) -> Continuation:
    """Kills a load once it has finished a split."""

    def count(prefix: str) -> int:
        condition = f"destination = '{name}_copy' AND name LIKE '{prefix}%'"
        return int(part.sh(sql(database, f"SELECT count(*) FROM berth_checkpoints WHERE {condition}")))

    document = task.document["transfer"]
    slow = {"transfer": {**document, "options": {**document["options"], "max_rate": 10_000}}}
    part.interrupt(Task(slow, task.environment), lambda: count("load/split/"))

    def continuation() -> None:
        remaining = document["options"]["rows"]["splits"] - count("load/split/")
        assert count("load/plan") == 1 and remaining > 0
        about = f"the load of {database}://{name} reads only its unfinished splits"
        part.step(about, task, log=f" {remaining} splits read", check=check, found=found)

    return continuation


def interrupted_split(part: Part, database: str) -> Continuation:
    numbers = "generate_series(1, 400) seq" if database == "pg" else "seq_1_to_400"
    table = f"(id int PRIMARY KEY, mail text, pad text, {WIDE_COLUMNS[database]})"
    if database == "mysql":
        table += " CHARSET utf8mb4"
    rows = f"INSERT INTO wide (id, mail, pad) SELECT seq, 'ann@example.com', repeat('x', 200) FROM {numbers}"
    part.sh(sql(database, f"CREATE TABLE wide {table}; CREATE TABLE wide_copy {table}; {rows}"))

    options = {"splits": 4, "mask": ["mail"], "mask_key": "key", "add": {"pad": AWKWARD}, "drop": ["pad"]}
    task = in_run(load(database, "wide", options, verify="read_back"), "wide", 1)
    check = sql(database, "SELECT concat(count(*), ' ', sum(id)) FROM wide_copy")
    return interrupt_split(part, database, "wide", task, check, "400 80200\n")


def connector_split(part: Part) -> Continuation:
    """The plan holds the connector's columns. It belongs to no run, as with `berth cp`."""
    part.write("logs/export", records(range(1, 401), note="x" * 200))
    task = transfer("connector://log/export", "pg://pg/export_copy", {"rows": {"splits": 4, "mode": "merge"}})
    check = sql("pg", "SELECT concat(count(*), ' ', sum(id)) FROM export_copy")
    return interrupt_split(part, "pg", "export", task, check, "400 80200\n")

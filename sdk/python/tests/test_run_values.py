"""Variables, the previous success, messages and tasks on every node, as the SDK records and reads them.

These tests need no cluster. `run_task` fills in a task's templates, and starts it as a node does.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from cluster import write
from flows import same

import berth
from berth import _project
from berth._runtime import CALL_FILE, Files, derived
from berth._values import CodecError, Encoder, from_line, to_line

EPOCH = datetime(2020, 1, 1, tzinfo=UTC)


def render(template: str, values: dict[str, str]) -> str:
    def value(match: re.Match[str]) -> str:
        name, has_default, default = match[1].partition(":-")
        return values.get(name, default) if has_default else values[name]

    return re.sub(r"\$\{([^}]*)\}", value, template)


def tasks_of(function: Callable[..., object], **fields: Any) -> list[Any]:
    return list(json.loads(berth.job(**fields)(function).text)["tasks"])


def arguments(task: Any, values: dict[str, str]) -> Any:
    with tempfile.TemporaryDirectory() as directory:
        for path, content in task["files"].items():
            Path(directory, Path(path).name).write_text(render(content, values))
        return Files(directory, {}).decode(from_line(task["files"][CALL_FILE])["args"])


def derived_outputs(task: Any, result: object) -> dict[str, list[str]]:
    files = Files("", {})
    uses = files.decode(from_line(task["files"][CALL_FILE])["derived"])
    outputs: dict[str, list[str]] = {}
    for line in derived.output_lines(result, uses, files):
        key, _, value = line.partition("=")
        outputs.setdefault(key, []).append(value)
    return {key: [] if values == [""] else values for key, values in outputs.items()}


def export(directory: Path, source: str, **env: str) -> Any:
    write(directory, {"flow.py": source, "request.json": json.dumps({"file": "flow.py"})})
    command = [sys.executable, "-m", "berth._cli", "export", str(directory)]
    process = subprocess.run(command, cwd=directory, env=os.environ | env, text=True, capture_output=True)
    if process.returncode:
        return process.stderr
    (reply,) = json.loads((directory / "reply.json").read_text()).values()
    return reply


def run_task(directory: Path, reply: Any, name: str, values: dict[str, str]) -> str:
    """Returns what the task prints."""
    task = next(task for task in reply["jobs"][0]["spec"]["tasks"] if task["name"] == name)
    write(directory, reply["extra_files"] | {path: render(it, values) for path, it in task["files"].items()})
    env = {name: render(template, values) for name, template in task.get("env", {}).items()}
    env |= {"BERTH_OUTPUT": f"{directory}/output", "BERTH_TASK": name, "BERTH_TASK_COUNT": "1"}
    command = [sys.executable, ".berth/run.py", *task["python"]["args"]]
    process = subprocess.run(command, cwd=directory, env=env, text=True, capture_output=True)
    return process.stdout + process.stderr


def test_variable_works_wherever_a_parameter_does() -> None:
    bucket = berth.var("bucket")

    def job(region: str = berth.var("region"), root=bucket + "/raw") -> None:  # type: ignore[no-untyped-def]
        same([bucket, f"{bucket.upper()}/a"])
        with berth.if_(berth.var("stage-name") == "prod"):
            berth.add_task("copy", transfer={"from": f"s3://{bucket}/a"}, env={"BUCKET": bucket})

    notify = {"channel": "mail", "to": [berth.var("oncall")]}
    spec = json.loads(berth.job(outputs="s3://" + bucket + "/t", window="none", notify=notify)(job).text)

    assert (spec["outputs"], spec["notify"]["to"]) == ("s3://${vars.bucket}/t", ["${vars.oncall}"])
    assert spec["params"] == {
        "region": {"type": "text", "default": "${vars.region}"},
        "root": {"type": "text", "default": "${vars.bucket}/raw"},
    }
    function, copy = spec["tasks"]
    assert arguments(function, {"vars.bucket": 'a"}b'}) == [['a"}b', 'A"}B/a']]
    assert (copy["transfer"], copy["env"]) == (
        {"from": "s3://${vars.bucket}/a"},
        {"BUCKET": "${vars.bucket}"},
    )
    assert copy["if"].startswith("""vars['stage-name'] == "prod" //""")


READERS = """
    import multiprocessing
    import berth
    from berth import var

    BUCKET = berth.var("bucket")
    PATHS = {"raw": "s3://" + BUCKET + "/raw"}
    UNUSED = berth.var("unused")
    KEY = "by-constant"

    def schema(prefix=berth.var("prefix")):
        return prefix + var("schema")

    def lookup(name):
        return berth.var(name)

    def in_child(_):
        return BUCKET

    @berth.task
    def reads(given=berth.var("given")):
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            print(given, PATHS["raw"], schema(), berth.var(KEY), *pool.map(in_child, [0]))

    @berth.task(variables=["listed"])
    def computes():
        print(lookup("listed"))
        lookup("other")

    @berth.job
    def job():
        reads()
        computes()
        local = berth.var("local")

        @berth.task
        def inner():
            print(local, BUCKET)

        inner()
"""


def test_task_gets_exactly_the_variables_that_it_reads(tmp_path: Path) -> None:
    reply = export(tmp_path, READERS, VAR_BUCKET="of-the-author")
    assert isinstance(reply, dict), reply
    reads, computes, _ = reply["jobs"][0]["spec"]["tasks"]
    assert sorted(reads["env"]) == ["VAR_BUCKET", "VAR_BY_CONSTANT", "VAR_PREFIX", "VAR_SCHEMA"]
    assert computes["env"] == {"VAR_LISTED": "${vars.listed}"}
    assert "of-the-author" not in json.dumps(reply["jobs"])

    names = ["bucket", "by-constant", "prefix", "schema", "given", "listed", "local"]
    values = {f"vars.{name}": name.upper() for name in names}
    assert (
        run_task(tmp_path, reply, "reads", values)
        == "GIVEN s3://BUCKET/raw PREFIXSCHEMA BY-CONSTANT BUCKET\n"
    )
    assert run_task(tmp_path, reply, "inner", values) == "LOCAL BUCKET\n"
    output = run_task(tmp_path, reply, "computes", values)
    assert output.startswith("LISTED\n") and "set variables=['other']" in output


def test_refusal_of_a_local_setting_names_variables(tmp_path: Path) -> None:
    source = """
        import os, berth
        SCHEMA = os.getenv("STAGE", "dev")

        @berth.task
        def load():
            print(SCHEMA)

        @berth.job
        def job():
            load()
    """
    assert 'berth.var("STAGE")' in export(tmp_path, source, STAGE="prod")


def test_variable_is_no_local_setting(tmp_path: Path) -> None:
    source = """
        import os, berth
        SCHEMA = berth.var("schema")

        @berth.task
        def load(stage):
            print(SCHEMA, stage)

        @berth.job
        def job():
            load(os.environ["STAGE"])
    """
    reply = export(tmp_path, source, STAGE="prod")
    assert run_task(tmp_path, reply, "load", {"vars.schema": "sales"}) == "sales prod\n"


def test_f_string_outside_a_job_names_the_remedy() -> None:
    with pytest.raises(berth.GraphError, match=r'write "\$\{vars.bucket\}" in a field'):
        f"s3://{berth.var('bucket')}"


def test_direct_call_reads_the_fixture(berth_vars: dict[str, str]) -> None:
    berth_vars["schema"] = "staging"
    assert berth.task(lambda: berth.var("schema").upper())() == "STAGING"
    assert tasks_of(lambda: berth.add_task("a", env={"A": berth.var("schema")}))[0]["env"] == {
        "A": "${vars.schema}"
    }


BUCKET = berth.var("bucket")
PATHS = {"raw": ["s3://" + BUCKET.upper()]}


def test_direct_call_replaces_placeholders(berth_vars: dict[str, str]) -> None:
    @berth.task
    def locate(table: str = berth.var("table")) -> str:
        return f"{BUCKET} {PATHS['raw'][0]}/{table}"

    @berth.task
    async def later() -> str:
        return f"{BUCKET}"

    berth_vars.update(bucket="lake", table="orders")
    assert (locate(), asyncio.run(later())) == ("lake s3://LAKE/orders", "lake")
    assert tasks_of(lambda: in_field(BUCKET))[0]["env"] == {"A": "${vars.bucket}"}


def test_direct_call_is_a_first_run() -> None:
    assert (load("orders"), load("orders", 5), load.map(["a"])) == (100, 105, [100])


def test_variable_has_no_default() -> None:
    var: Any = berth.var
    with pytest.raises(TypeError, match=r"no default.*--shared"):
        var("a", "b")
    with pytest.raises(TypeError, match="no default"):
        var("a", default="b")


def test_schedule_cannot_depend_on_a_variable() -> None:
    for test in [BUCKET, BUCKET == "prod", BUCKET != "prod"]:
        with pytest.raises(berth.GraphError, match=r"a schedule .* `berth job pause`"):
            bool(test)


VALUES = [0, None, "", "}", "${x}", "null", "a\nb", {"a": {"b": (1,)}}, EPOCH, Decimal("1.50"), b"\xff"]


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_previous_result_and_its_default_keep_their_type(value: object) -> None:
    (task,) = tasks_of(lambda: same(berth.previous_result(default=value)))
    assert repr(arguments(task, {})) == repr([value])

    (task,) = tasks_of(lambda: same(berth.previous_result(default="first")))
    stored = {"previous.tasks.same.outputs.berth-result": to_line(Encoder().encode(value))}
    assert repr(arguments(task, stored)) == repr([value])


@berth.task
def load(table: object, last: int = berth.previous_result(default=0)) -> int:
    return last + 100


def test_edit_of_a_loop_keeps_the_result_of_each_call() -> None:
    tables = ["orders", "Orders", "a-b", "a.b", "x" * 99, "", 2, "2", ("a", 1), {"a": EPOCH}, None]

    def sources(tables: list[object]) -> list[str]:
        tasks = tasks_of(lambda: [load(table) for table in tables])
        return [task["files"][".berth-call/0.txt"] for task in tasks]

    together = sources([*tables])
    assert together[0] == "${previous.tasks.load-orders.outputs.berth-result:-}"
    assert len(set(together)) == len(tables)
    assert sources([*reversed(tables)]) == together[::-1]
    assert [source for table in tables for source in sources([table])] == together


def test_only_constants_name_a_call() -> None:
    def job(day: str) -> None:
        load(day)
        load(table="users")
        load.options("named")("items")
        same("plain")
        for table in ["a", "b"]:
            load(f"{day}/{table}")

    names = [task["name"] for task in tasks_of(job)]
    assert names[:4] == ["load", "load-users", "named", "same"]
    assert all(re.fullmatch("load-[0-9a-f]{8}", name) for name in names[4:])


def test_unreadable_previous_result_names_the_remedy() -> None:
    (task,) = tasks_of(lambda: same(berth.previous_result(default=0)))
    stored = {"previous.tasks.same.outputs.berth-result": '{"$dataclass":["renamed","Mark",{}]}'}
    with pytest.raises(CodecError, match=r"the previous result: .*renamed.* start over"):
        arguments(task, stored)


def test_each_call_continues_from_its_own_result() -> None:
    mark = berth.previous_result(default=0)
    etl = berth.group("etl")(lambda: same.options("c")(mark))
    first, second, group = tasks_of(lambda: [same(mark), same.options("b")(mark + 1), etl()])

    names = ["same", "b", "etl.c"]
    stored = {f"previous.tasks.{name}.outputs.berth-result": f"{n}0" for n, name in enumerate(names, 1)}
    assert [arguments(task, stored) for task in [first, second, *group["tasks"]]] == [[10], [21], [30]]


def test_field_reads_the_previous_result_of_a_later_task() -> None:
    def job(limit: int = berth.previous_result("same", default={"rows": 5})["rows"]) -> None:
        mark = berth.previous_result("same", default={"id": 0})
        berth.add_task("copy", env={"WHERE": f"id > {mark['id']:03}"}) >> same()

    spec = json.loads(berth.job(job).text)
    copy, producer = spec["tasks"]
    outputs = derived_outputs(producer, {"id": 42, "rows": 7})
    stored = {f"previous.tasks.same.outputs.{key}": value for key, (value,) in outputs.items()}

    templates = [copy["env"]["WHERE"], spec["params"]["limit"]["default"]]
    assert [render(template, {}) for template in templates] == ["id > 000", "5"]
    assert [render(template, stored) for template in templates] == ["id > 042", "7"]


@pytest.mark.parametrize(
    ("default", "text", "expected"),
    [(0, "7", 7), (0.5, "2", 2.0), (False, "True", True), ("}", "7", "7"), (None, "7", "7")],
)
def test_previous_output_has_the_type_of_its_default(default: object, text: str, expected: object) -> None:
    (task,) = tasks_of(lambda: same(berth.previous_output("same", "max", default=default)))
    assert repr(arguments(task, {})) == repr([default])
    assert repr(arguments(task, {"previous.tasks.same.outputs.max": text})) == repr([expected])


def test_previous_dates() -> None:
    def job(since=berth.previous_logical_date(EPOCH)) -> None:  # type: ignore[no-untyped-def]
        day = berth.previous_date(date(2020, 1, 31)) + timedelta(days=1)
        recent = berth.previous_date(berth.RUN_DATE - timedelta(days=7))
        same([day, recent, berth.previous_date(None), berth.previous_logical_date(EPOCH), berth.LOGICAL_DATE])
        berth.add_task("a", env={"DAY": day, "PATH": f"/in/{day:%Y/%m}"})

    spec = json.loads(berth.job(job).text)
    function, command = spec["tasks"]
    default = "${previous.logical_date:-2020-01-01T00:00:00+00:00}"
    assert spec["params"] == {"since": {"type": "timestamp", "default": default}}
    assert command["env"] == {
        "DAY": "${previous.date+1d:-2020-02-01}",
        "PATH": "/in/${previous.date+1d:%Y/%m:-2020/02}",
    }

    now = datetime(2025, 3, 8, 2, tzinfo=UTC)
    first = {"run.date-7d": "2025-03-01", "run.logical_date": "2025-03-08T02:00:00Z"}
    assert arguments(function, first) == [[date(2020, 2, 1), date(2025, 3, 1), None, EPOCH, now]]

    later = {
        "previous.date": "2025-03-07",
        "previous.date+1d": "2025-03-08",
        "previous.logical_date": "2025-03-07T02:00:00Z",
    }
    days = [date(2025, 3, 8), date(2025, 3, 7), date(2025, 3, 7)]
    assert arguments(function, first | later) == [[*days, now - timedelta(days=1), now]]


@pytest.mark.parametrize("result", ["plain", "", "a\nb", "a\n\n  b\n", 1.5, None, ["a", 1], {"a": "${b}"}])
def test_message_shows_a_result_as_python_does(result: object) -> None:
    def job() -> None:
        value = same()
        berth.notify("mail", f"<{value}>", to=berth.var("oncall"), subject="Done")
        berth.notify("chat", value)

    producer, *messages = tasks_of(job)
    values = {}
    for key, lines in derived_outputs(producer, result).items():
        values[f"tasks.same.outputs.{key}"] = " ".join(lines)
        values[f"tasks.same.outputs.{key}[*]"] = "".join(f"{line}\n" for line in lines)

    assert [render(task["notify"].pop("text"), values) for task in messages] == [f"<{result}>", f"{result}"]
    mail = {"channel": "mail", "to": "${vars.oncall}", "subject": "Done"}
    assert messages == [
        {"name": "notify", "notify": mail, "after": ["same"]},
        {"name": "notify-2", "notify": {"channel": "chat"}, "after": ["same"]},
    ]


def test_subject_is_one_line_and_recipients_are_words() -> None:
    def job() -> None:
        value = same()
        berth.notify("mail", "text", subject=f"<{value['title']}>", to=value["to"])

    producer, message = tasks_of(job)
    outputs = derived_outputs(producer, {"title": "a\r\nb\nc", "to": ["a@example.org", "b@example.org"]})
    values = {f"tasks.same.outputs.{key}": " ".join(lines) for key, lines in outputs.items()}
    assert render(message["notify"]["subject"], values) == "<a b c>"
    assert render(message["notify"]["to"], values) == "a@example.org b@example.org"


@pytest.mark.parametrize(
    ("function", "writer"),
    [
        (lambda: same(same()), "same-2"),
        (lambda: same.map(same()) >> berth.notify("mail", "done"), "same-2"),
        (lambda: [same(), same()] >> berth.add_task("copy"), "copy"),
        (lambda: same(), None),
        (lambda: [same(), same()], None),
        (lambda: same(same.map(same())), None),
        (lambda: same.options(if_=same())(), None),
        (lambda: same.options(trigger_rule="all_done")(same()), None),
        (lambda: same(same.options(allow_failure=True)()), None),
    ],
)
def test_final_task_declares_the_outputs(function: Callable[..., object], writer: str | None) -> None:
    spec = json.loads(berth.job("job", outputs="table://t")(function).text)
    assert [it["name"] for it in [spec, *spec["tasks"]] if "outputs" in it] == [writer or "job"]


def test_only_a_task_with_api_gets_the_client() -> None:
    pyproject = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())
    job = berth.job(lambda: same(same.options(api="viewer")()))
    caller, other = json.loads(job.text)["tasks"]
    assert caller["python"]["requirements"] == pyproject["project"]["dependencies"]
    assert "requirements" not in other["python"]
    assert ".berth/berth/v1/stubs.py" in job.extra_files
    assert ".berth/berth/v1/stubs.py" not in berth.job(lambda: same()).extra_files


def test_cli_takes_the_client_from_a_wheel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_project, "_PACKAGE", write(tmp_path / "cli", {"_client.py": ""}))
    monkeypatch.setattr(sys, "path", [])
    assert _project.client_files(tmp_path) == {}

    with zipfile.ZipFile(tmp_path / "berth_scheduler-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("berth/v1/stubs.py", "")
    assert list(_project.client_files(tmp_path)) == [".berth/berth/_client.py", ".berth/berth/v1/stubs.py"]


def test_task_on_every_node_stands_for_a_list() -> None:
    each, total = tasks_of(lambda: same(same.options(api="viewer").per_node(berth.variable("node.name"))))
    assert (each["count"], each["api"], total["after"]) == ("per_node", "viewer", ["same"])
    assert from_line(total["files"][CALL_FILE])["args"] == [{"$results": "same"}]
    assert same.per_node(1) == [1]


def in_field(value: object) -> object:
    return berth.add_task("same", env={"A": value})


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda: berth.var("a.b"), "invalid variable name"),
        (lambda: same("${vars.bucket}"), "is only text"),
        (lambda: same.options(variables=["a-b", "a_b"])(), "sets VAR_A_B twice"),
        (lambda: berth.previous_date("2020-01-01"), "must be a date"),
        (lambda: berth.previous_logical_date(datetime(2020, 1, 1)), "with a time zone"),
        (lambda: berth.previous_output("same", "ids", default=[]), "use `previous_result`"),
        (lambda: berth.previous_result(same, default=0), "full name"),  # type: ignore[arg-type]
        (lambda: same(berth.previous_result("other", default=0)), "the job's tasks are same"),
        (lambda: same.per_node(berth.previous_result(default=0)), "is an array"),
        (lambda: [load(same(table)) for table in "ab"], "name each call"),
        (lambda: [load.options("load")(table) for table in "ab"], "name each call"),
        (lambda: [berth.group(lambda table: load(table))(table) for table in "ab"], "name each call"),
        (lambda: [same(1), same(berth.previous_result("same", default=0))], "name each call"),
        (lambda: same.options(if_=BUCKET)(), '== "true"'),
        (lambda: same.options(if_=(BUCKET == "a") | BUCKET)(), '== "true"'),  # type: ignore[operator]
        (lambda: in_field(berth.previous_result(default=0)), "use `berth.previous_output`"),
        (lambda: in_field(berth.previous_output("same", "a", default="}")), "cannot use the default"),
        (lambda: in_field(berth.previous_date(berth.RUN_DATE)), "not a constant"),
        (lambda: same.options(if_=berth.previous_result(default=0) > 1)(), "test it in a task"),
        (lambda: same.options(if_=berth.previous_date(None) == None)(), "test it in a task"),  # noqa: E711
        (lambda: berth.group(lambda item: same.per_node(item)).map([1]), "on every node"),
    ],
)
def test_refuses_what_a_run_could_not_do(function: Callable[..., object], message: str) -> None:
    with pytest.raises(berth.GraphError, match=message):
        tasks_of(function)

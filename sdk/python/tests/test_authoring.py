"""What job functions record and reject. These tests need no cluster.

`berth.job` calls its function to record a graph of tasks. Parameters and results are then placeholders, so
code that needs their values must raise `GraphError`. `same` and `times` are tasks from `project/flows.py`:
the first returns its argument, and the second multiplies it, by 2 unless told otherwise.
"""

import contextlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from http import HTTPMethod
from pathlib import Path
from typing import Any

import flows
import pydantic
import pytest
from flows import same, times

import berth
from berth._runtime import Files, derived


def matches(value: object) -> None:
    match value:
        case True:
            same()


def is_set(value: object) -> bool:
    return value is not False


def is_omitted(value: object = None) -> bool:
    return value is None


class Settings:
    def is_full(self, value: object) -> bool:
        return self._is_true(value)

    @staticmethod
    def _is_true(value: object) -> bool:
        return value is True


@pytest.mark.parametrize("source", ["parameter", "result", "part"])
@pytest.mark.parametrize(
    "use",
    [
        *(bool, list, repr, int, float, len, hash, os.fspath, matches, is_omitted),
        lambda x: x is True,
        lambda x: None is x,
        lambda x: is_set(x),
        lambda x: Settings().is_full(x),
        partial(is_set),
        lambda x: isinstance(x, bool),
        lambda x: type(x),
        lambda x: 1 if x else 2,
        lambda x: 1 in x,
        lambda x: x.append(1),
        lambda x: format(x, ">3"),
    ],
)
def test_placeholder_is_not_a_value(use: Callable[[Any], object], source: str) -> None:
    def job(full: int | None = None) -> None:
        use({"parameter": full, "result": same(), "part": same()["a"].b}[source])

    with pytest.raises(berth.GraphError, match="is known only at run time"):
        berth.job(job)


@pytest.mark.parametrize(
    "use",
    [
        matches,
        lambda x: "prod" in x,
        lambda x: {"prod": 1}.get(x),
        lambda x: re.sub("a", "b", x),
        lambda x: len(x),
    ],
)
def test_f_string_is_not_text(use: Callable[[str], object]) -> None:
    def job(env: str) -> None:
        use("plain")
        same(f" {env}/a ".strip() + "/b")
        use(f"{env}")

    with pytest.raises(berth.GraphError, match="is known only at run time"):
        berth.job(job)


@pytest.mark.parametrize("use", [lambda x: 1 if x == 1 else 2, lambda x: x in (1, 2)])
def test_comparison_is_not_a_value(use: Callable[[Any], object]) -> None:
    with pytest.raises(berth.GraphError, match="is known only at run time"):
        berth.job(lambda number=1: use(number))
    with pytest.raises(berth.GraphError, match="is known only at run time"):
        berth.job(lambda: use(same()["a"].b))


def test_validation_in_compiled_code_is_refused_even_if_it_is_caught() -> None:
    class Source(pydantic.BaseModel):
        path: str

    def uncaught(day: str) -> None:
        Source(path=f"/in/{day}")

    def caught(day: str) -> None:
        with contextlib.suppress(pydantic.ValidationError):
            Source(path=day)

    for function in [uncaught, caught]:
        with pytest.raises(berth.GraphError, match="pass it to a task"):
            berth.job(function)


def test_print_shows_placeholders_by_name(capsys: pytest.CaptureFixture[str]) -> None:
    berth.job(lambda env="dev": print(f"db_{env}.orders", [env], same()))
    assert capsys.readouterr().out == "db_<params.env>.orders [<params.env>] <the result of same>\n"


def test_job_function_in_a_test_module_may_assert() -> None:
    def job(env: str) -> None:
        assert env is not None
        berth.add_task("a", env={"NAME": f"db_{env}"})

    code = job.__code__
    assert json.loads(berth.job(job).text)["tasks"][0]["env"] == {"NAME": "db_${params.env}"}
    assert job.__code__ is code


def test_integer_items_compare_exactly() -> None:
    # 2**53 + 1 is the first integer that a double cannot hold. Compared as doubles, it would equal the item.
    job = berth.job(lambda: berth.group(lambda item: same.options(if_=item == 2**53 + 1)()).map([2**53]))
    assert "int(task.value) == 9007199254740993" in job.text


def test_operators_order_tasks() -> None:
    @berth.job
    def job() -> None:
        a, b, c, d, e, f = (same.options(name)() for name in "abcdef")
        a >> [b, c] >> d
        berth.chain(a, [], e << d)
        previous = None
        for task in [e, f]:
            if previous is not None:
                previous >> task
            previous = task

    # Each string lists the upstream tasks of one of a to f. `chain` skips the empty list, and `e << d`
    # evaluates to d, so d also follows a.
    after = ["".join(task.get("after", "")) for task in json.loads(job.text)["tasks"]]
    assert after == ["", "a", "a", "bca", "d", "e"]


def test_names_are_scoped_to_groups_and_never_hide_each_other() -> None:
    @berth.job
    def job() -> None:
        first = same()
        etl = berth.group("etl", allow_failure=True)(lambda: times(same(first)))
        times([etl(), etl()])

    tasks = json.loads(job.text)["tasks"]
    assert [task["name"] for task in tasks] == ["same", "etl", "etl-2", "times-2"]
    for group in tasks[1:3]:
        members = [(member["name"], member["after"]) for member in group["tasks"]]
        assert members == [("same-2", ["same"]), ("times", ["same-2"])]
    assert tasks[3]["after"] == ["etl", "etl-2"]


def test_condition_rejects_items_that_would_never_compare_equal() -> None:
    job = berth.job(lambda: berth.group(lambda item: same.options(if_=item == "GET")()).map(same()))
    files = json.loads(job.text)["tasks"][0]["files"]
    uses = json.loads(files[".berth-call/call.json"])["derived"]
    assert "berth_items=GET" in derived.output_lines(["GET"], uses, Files("", {}))
    with pytest.raises(ValueError, match="plain strings"):
        derived.output_lines([HTTPMethod.GET], uses, Files("", {}))


def test_requirements_add_up() -> None:
    job = berth.job(requirements=["b"])(lambda: same.options(requirements=["a"])(same()))
    assert [task["python"]["requirements"] for task in json.loads(job.text)["tasks"]] == [["b"], ["a", "b"]]


def test_params_extend_function_arguments() -> None:
    def greet(who: str) -> None: ...

    job = berth.job(params={"who": {"default": "ann"}})(greet)
    assert json.loads(job.text)["params"] == {"who": {"type": "text", "default": "ann"}}
    with pytest.raises(berth.GraphError, match="can only add"):
        berth.job(params={"who": {"type": "date"}})(greet)


def priced(dollars: int) -> None:
    # The placeholder becomes `${...}`, and `$${` is the escape for a literal `${`.
    berth.add_task("a", env={"PRICE": f"${dollars}"})


def optional(who: str | int | None = None) -> None: ...


def leaks_item() -> None:
    inside = []
    berth.group(lambda item: inside.append(same(item))).map([1])
    same(inside)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda: same(berth.add_task("a", delay="1s")), "has no result"),
        (lambda: same() >> same, "order the calls"),
        (lambda: same(object()), "not supported"),
        (lambda: same("x" * 200_000), "too large"),
        (lambda: same.map("text"), "requires a list"),
        (lambda: same.options(if_=same() > same())(), "cannot compare"),
        (lambda: same.options(if_=same.map([1]))(), "comes from many tasks"),
        (lambda: same.options(container={"image": "a"}, requirements=["b"])(), "cannot have `requirements`"),
        (lambda: berth.group(lambda item: same.map(item)).map([[1]]), "another `map`"),
        (lambda: berth.else_().__enter__(), "must directly follow"),
        (lambda: flows.choose("a"), "nothing to choose from"),
        (lambda: berth.task(Settings().is_full)(1), "nodes cannot import"),
        (lambda: same("${run.dir}".upper()), "is only text"),
        (lambda: same(berth.variable("secrets.key")), "use `berth.secret`"),
        (priced, "would escape it"),
        (optional, "must be annotated"),
        (leaks_item, "if the mapped group returns it"),
    ],
)
def test_rejects_invalid_graphs(function: Callable[..., object], message: str) -> None:
    with pytest.raises(berth.GraphError, match=message):
        json.loads(berth.job(function).text)


@pytest.mark.parametrize("kind", [str, Path])
def test_warns_of_absolute_project_paths(kind: type, capsys: pytest.CaptureFixture[str]) -> None:
    root = Path(flows.__file__).resolve().parent

    def job() -> None:
        # The first two paths are not absolute paths in the project, and only the first one that is gets a
        # warning.
        same([kind(path) for path in ("data", f"{root}-other", root / "a.csv", root / "b.csv")])

    berth.job(upload=root)(job)
    (warning,) = capsys.readouterr().err.splitlines()
    assert warning.endswith("pass the relative path `a.csv`")


def test_tasks_and_groups_are_plain_functions_outside_a_job() -> None:
    assert (times(2), times.map([1, 2], number="a"), flows.right()) == (4, ["a", "aa"], "rr")
    with pytest.raises(TypeError, match="does not run it"):
        flows.maps()


def test_task_helpers_import_no_heavy_modules() -> None:
    code = "import berth, sys; berth.output(a=[1, 2]); print({'asyncio', 'grpclib'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "a=1\na=2\nset()\n"
    with pytest.raises(ValueError, match="line break"):
        berth.output(a="1\nb=2")

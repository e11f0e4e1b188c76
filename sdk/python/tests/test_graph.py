import json
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, date, datetime
from typing import Any, Literal

import pytest

import berth

HOSTILE = "a b\n'\"\\ ü 🙂 ${run.id}"


@berth.task()
def same(value: Any) -> Any:
    return value


@berth.task()
def times(number: int, factor: int = 2) -> int:
    return number * factor


def test_values_keep_their_types_and_never_become_code(client: berth.Client) -> None:
    @berth.task(exec={"command": ["env", "GREETING=hello", "python3"]})
    def show(day: date, **others: object) -> list[object]:
        import os

        berth.progress(42, 100, "showing", unit="rows")
        return [day.year, others, berth.params["size"], os.environ["GREETING"], "${as written}"]

    @berth.job()
    def values(text: str, day: date = berth.RUN_DATE, size: int = 3, dry: bool = False) -> None:
        show(day, nested={"a": [same(text), size, dry, None]}, path=f"/in/{day}/${{job.name}}")

    run = client.wait(client.start(values, {"text": HOSTILE}, as_of=datetime(2025, 3, 1, tzinfo=UTC)))
    others = {"nested": {"a": [HOSTILE, 3, False, None]}, "path": "/in/2025-03-01/values"}
    assert client.result(run, "show") == [2025, others, "3", "hello", "${as written}"]
    progress = client.tasks(run, "show")[0].view.attempts[0].progress
    assert (progress.done, progress.total, progress.note, progress.unit) == (42, 100, "showing", "rows")
    assert list(client.logs(run)) == []


def test_typed_parameters_and_map_over_a_list(client: berth.Client) -> None:
    @berth.task()
    def scale(number: int, rate: float, since: datetime, mode: str) -> list[object]:
        return [number * rate, since.hour, mode]

    @berth.job(labels={"team": "typed"}, defaults={"timeout": "5m"})
    def typed(sizes: list[int], since: datetime, rate: float = 0.5, mode: Literal["a", "b"] = "b") -> None:
        scale.map(sizes, rate=rate, since=since, mode=mode)

    run = client.run(typed, {"sizes": [1, 3], "since": datetime(2025, 3, 1, 7, tzinfo=UTC)})
    assert client.result(run, "scale") == [[0.5, 7, "b"], [1.5, 7, "b"]]
    assert [found.id for found in client.runs(selector="team=typed")] == [run.id]


@pytest.mark.parametrize("values", [[], [1], ["a b", [2]]])
def test_map_creates_one_task_per_value(client: berth.Client, values: list[Any]) -> None:
    @berth.job()
    def fan() -> None:
        collect = same.options(when="none_failed")
        collect([times.map(times.map(same(values)), factor=3), times.map(range(2))])

    run, expected = client.run(fan), [value * 6 for value in values]
    assert client.result(run, "times-2") == expected
    assert client.result(run, "same-2") == [expected, [0, 2]]


def test_items_continue_on_their_own(client: berth.Client) -> None:
    @berth.task(allow_failure=1)
    def invert(value: float) -> float:
        return 1 / value

    again = invert.options(if_="task.index < 3")
    collect = same.options(when="none_failed")
    run = client.run(berth.job("items")(lambda: collect(again.map_each(invert.map([2, 0, 4, 8])))))
    assert client.result(run, "same") == [2, 4]


def test_run_directory_propagates_with_results(client: berth.Client) -> None:
    @berth.task()
    def sees(_: str) -> bool:
        import os

        return "BERTH_RUN_DIR" in os.environ

    run = client.run(berth.job("paths")(lambda: [sees(same(same("${run.dir}/a"))), sees(same("a"))]))
    assert [client.result(run, name) for name in ["sees", "sees-2"]] == [True, False]


def test_unserializable_result_fails_task(client: berth.Client) -> None:
    @berth.task()
    def odd() -> set[int]:
        return {1}

    run = client.start(berth.job("odd")(lambda: [odd(), same.map(same("text"))]))
    log = "\n".join(map(str, client.logs(run, follow=True)))
    assert "odd | cannot encode the result as JSON" in log and "same | `map` requires a list" in log
    with pytest.raises(berth.NotFound):
        client.result(run, "odd")


@pytest.mark.parametrize(
    "use", [bool, list, str, repr, lambda x: x == 1, lambda x: x["a"], lambda x: x.upper()]
)
def test_job_cannot_inspect_result(use: Callable[[Any], object]) -> None:
    with pytest.raises(berth.GraphError, match="the result of `same` is known only at run time"):
        berth.job()(lambda: use(same(1)))


def test_task_cannot_use_outer_scope() -> None:
    max = 3

    @berth.task()
    def leaky(text: str = HOSTILE) -> list[str]:
        return [json.dumps(max) for _ in text]

    with pytest.raises(berth.GraphError, match="uses HOSTILE, json, max from an outer scope"):
        berth.job()(lambda: leaky())
    with pytest.raises(berth.GraphError, match="cannot accept set"):
        berth.job()(lambda: same({1}))


def test_task_is_plain_function_outside_job() -> None:
    assert (times(2), times.map([1, 2], factor=3)) == (4, [3, 6])


def test_task_helpers_import_no_heavy_modules() -> None:
    code = "import berth, sys; berth.output(a=[1, 2]); print({'asyncio', 'grpclib'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "a=1\na=2\nset()\n"
    with pytest.raises(ValueError, match="line break"):
        berth.output(a="1\nb=2")


def test_exits_and_outputs_do_not_shift_results(client: berth.Client) -> None:
    @berth.task()
    def noisy(value: Any) -> Any:
        berth.output(item=["7"], result=5)
        if value == 2:
            raise SystemExit(0)
        return value

    collect = same.options(when="none_failed")
    run = client.run(berth.job("noisy")(lambda: collect([noisy.map(noisy([1, 2, 3])), times.map([])])))
    assert client.result(run, "same") == [[1, None, 3], []]


def test_run_directory_propagates_from_fields() -> None:
    job = berth.job()(lambda: same(same.options(env={"OUT": "${run.dir}"})(1)))
    assert "${run.dir}" in json.loads(job.text)["tasks"][1]["files"].values()


def test_params_extend_function_arguments() -> None:
    def greet(who: str) -> None: ...

    job = berth.job(params={"who": {"default": "ann"}})(greet)
    assert json.loads(job.text)["params"] == {"who": {"type": "text", "default": "ann"}}
    with pytest.raises(berth.GraphError, match="can only add"):
        berth.job(params={"who": {"type": "date"}})(greet)


@berth.task()
def submits() -> None:
    berth.Client()


def priced(dollars: int) -> None:
    same(f"${dollars}")


def optional(who: str = None) -> None: ...  # type: ignore[assignment]  # noqa: RUF013


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda: same(berth.step("a", fake={})), "has no result"),
        (lambda: bool(berth.step("a", fake={})), "the result of `a`"),
        (lambda: same.options(when="all_done")(same(1)), "without the results"),
        (lambda: same(1) >> same(2), "after="),
        (lambda: same.map("text"), "requires a list"),
        (lambda: same({(1, 2): 3}), "tuple as a key"),
        (lambda: submits(), "uses berth.Client"),
        (priced, "escapes it"),
        (optional, "cannot be None"),
    ],
)
def test_rejects_invalid_graphs_on_client(function: Callable[..., object], message: str) -> None:
    with pytest.raises(berth.GraphError, match=message):
        berth.job()(function)

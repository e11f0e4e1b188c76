"""Jobs for the tests. Nodes import this module, so it cannot import pytest."""

import os
import sys
from collections.abc import Callable
from datetime import date, datetime, timedelta
from typing import Any, Literal

from shop import Order, share

import berth


@berth.task
def same(value: Any = None) -> Any:
    return value


@berth.task
def times(number: Any, factor: int = 2) -> Any:
    return number * factor


@berth.task
def invert(number: int) -> float:
    import logging

    logging.info("inverting %s", number)
    if number < 0:
        raise berth.Skip("negative")
    return share(number)


@berth.task
def getenv(name: str, *_: object) -> str | None:
    return os.environ.get(name)


@berth.task
def modules(_: object) -> list[str]:
    return list(sys.modules)


@berth.task
async def noisy(value: int) -> int:
    berth.progress(42, 100, "showing", unit="rows")
    berth.output(result=5)
    os.chdir("/")
    return value


collect = same.options("collect", trigger_rule="none_failed")


@berth.job(labels={"team": "typed"}, defaults={"timeout": "5m"})
def arguments(
    text: str,
    sizes: list[int],
    since: datetime,
    day: date = berth.RUN_DATE,
    rate: float = 0.5,
    dry: bool = False,
    mode: Literal["a", "b"] = "b",
) -> None:
    order, label = same((Order(day, sizes[1]), {"text": text}))
    before = berth.RUN_DATE - timedelta(days=1)
    collect([order, order.day.year, label["text"], since, rate, dry, mode, f"{day}/{before:%d}", "${HOME}"])
    times.map(sizes)
    berth.task("context")(lambda **context: [context["params"]["sizes"], context["logical_date"]])()


@berth.job
def maps() -> None:
    for name, values in {"empty": [], "nested": [[1]], "mixed": ["de", "", (1,), "true"]}.items():
        times.options(name).map(same({"values": values})["values"])
    literals: list[Any] = [[], range(2), ["a", "1"], [0.5, same(4)]]
    collect([*map(times.map, literals), times.map(times.map([5]), number="x"), noisy.map([1, 2, 3])])


@berth.job
def large() -> None:
    same.options("files").map([times(b"ab", 500_000)[-3:], times("x", 200_000)[:2]])
    same.options("pages").map(times([times("y", 30_000)], 3))
    same.options("items").map(same([times(b"z", 200_000)]))


@berth.job
def conditions(full: bool = False, limit: int = 10) -> None:
    stats = same({"rows": 50, "day": date(2026, 1, 31)})
    with berth.if_(full | (stats["rows"] > limit)):
        bulk = times(same.options("bulk")("bulk"))
    with berth.else_():
        insert = same.options("insert", if_=stats["day"] == date(2026, 1, 31))("insert")
    collect([bulk, insert])


@berth.branch
def choose(name: str) -> Any:
    return name


@berth.group
def right() -> Any:
    return times(same("r"))


@berth.job
def branches(name: str) -> None:
    choice, sides = choose(name), [same.options("left")("l"), right()]
    choice >> [*sides, collect(sides)]


@berth.group(allow_failure=1)
def each(number: int) -> Any:
    inverse = invert(number)
    with berth.if_(inverse > 0.2):
        return same({"pair": (number, inverse)})["pair"]


@berth.job
def groups() -> None:
    collect(times.options(trigger_rule="none_failed").map(each.map(same([2, 0, -1, 4, 8]))))


def adder(amount: int) -> Callable[[int], int]:
    return berth.task("add")(lambda number: number + amount)


@berth.job
def nested(who: str = "ann") -> None:
    greeting, total = f"hello, {who}", adder(2)(adder(1)(0))

    def shout() -> str:
        return greeting.upper()

    for mark in "!?":

        @berth.task
        def greet() -> str:
            return shout() + mark * total  # noqa: B023

        greet()


@berth.job
def unstable() -> None:
    for amount in sorted([1, 2], reverse="BERTH_TASK" in os.environ):
        adder(amount)(0)


@berth.job
def child(number: int) -> None:
    times(number)


@berth.job
def steps() -> None:
    value = same({"word": "a b", "text": "1\n2\n"})
    script = 'echo "line=$WORD $(wc -l < in)" > "$BERTH_OUTPUT"'
    shell = berth.add_task(
        "shell",
        exec={"command": ["sh", "-c", script]},
        env={"WORD": value["word"]},
        files={"in": value["text"]},
    )
    collect(shell["line"]) >> child(number=times(2))
    getenv.options("custom", exec={"command": ["env", "GREETING=hello", "python3"]})("GREETING")
    getenv.options("with-dir")("BERTH_RUN_DIR", same(same("${run.dir}/a")))
    getenv.options("without-dir")("BERTH_RUN_DIR", value)
    modules(value)
    label = berth.group("labels")(lambda item: same.options("label")(f"<{item['id']}>"))
    label.map(same([{"id": "1"}, {"id": 2}]))


@berth.job
def failures() -> None:
    invert(0)
    berth.task("odd")(lambda: [object()])()
    times.map(same("text"))
    with berth.on_failure():
        getenv.options("alert")("BERTH_RUN_OUTCOME")
    with berth.finally_():
        same.options("cleanup")("done")


@berth.job
def credentials() -> None:
    @berth.task(secrets=["api/key"], connections=["crm"])
    def read() -> list[object]:
        crm = berth.connection("crm")
        return [berth.secret("api/key")[::-1], crm.password[::-1], crm.port]

    read()

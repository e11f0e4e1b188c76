"""Jobs that use variables, their previous success, messages, every node and the API."""

from datetime import date
from typing import Any

from flows import same

import berth

BUCKET = berth.var("bucket")


@berth.task
def locate(table: str) -> str:
    return f"s3://{BUCKET}/{berth.var('schema')}/{table}"


@berth.job
def configured(table: str = berth.var("table")) -> None:
    locate(table)
    with berth.if_(berth.var("stage-name") == "prod"):
        same(f"only in {berth.var('stage-name')}")


@berth.task
def advance(mark: dict[str, Any] = berth.previous_result(default={"id": 0, "at": None})) -> dict[str, Any]:
    return {"id": mark["id"] + 10, "at": date(2025, 1, 1)}


@berth.job
def continued() -> None:
    mark = berth.previous_result("advance", default={"id": 0})
    berth.add_task("show", exec={"command": ["echo", f"after {mark['id']}"]}) >> advance()
    same(berth.previous_date(default=None))


@berth.job
def announced() -> None:
    report = same({"rows": 1200, "table": 'de  "1"\n\nfr  2'})
    berth.notify("hook", f"{report['rows']:,} rows:\n{report['table']}.", subject="Loaded")


@berth.job
def everywhere() -> None:
    same(same.per_node(berth.variable("node.name")))


@berth.task(api="viewer")
def own_tenant() -> str:
    with berth.Client() as client:
        return client.tenant().name


@berth.job
def introspective() -> None:
    own_tenant()


@berth.task
def load(table: str, last: int = berth.previous_result(default=0)) -> int:
    return last + len(table)


def sync(*tables: str) -> berth.Job:
    return berth.job("sync")(lambda: [load(table) for table in tables])


@berth.job(outputs="s3://lake/${vars.area}/orders")
def exported() -> None:
    same(same(1))


@berth.job
def alarmed() -> None:
    rows = same("12\nrows")
    rows >> berth.add_task("fail", exec={"command": ["false"]})
    with berth.on_failure():
        berth.notify("hook", f"failed after {rows}", subject=f"Only {rows}")

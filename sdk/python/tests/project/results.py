"""Jobs whose tasks end in unusual ways, or pass on unusual values."""

import multiprocessing
import os
import subprocess
import sys
import time
from collections import defaultdict
from datetime import date
from typing import Any

import berth


@berth.task
def square(number: int, how: str) -> int:
    # Only item 2 misbehaves. The first four ways exit with code 0 but store no result. With "fork", both the
    # child and its parent return from this function.
    if number == 2 and how == "_exit":
        os._exit(0)
    if number == 2 and how == "overwrite":
        os.execlp("sh", "sh", "-c", "echo a=1 > $BERTH_OUTPUT")
    if number == 2 and how == "exec":
        os.execlp("true", "true")
    if number == 2 and how == "exit":
        sys.exit(0)
    if number == 2 and how == "fork" and (child := os.fork()):
        os.waitpid(child, 0)
    return number**2


@berth.task
def echo(*values: Any) -> Any:
    return values


@berth.job
def exits(how: str) -> None:
    echo(square.map([1, 2, 3], how=how))


@berth.job
def exits_unread() -> None:
    square(2, "exit")


@berth.task(timeout="2s", stop_grace="60s")
def hang() -> None:
    try:
        # Leaving the block sends SIGTERM to the worker.
        with multiprocessing.Pool(1) as pool:
            pool.apply_async(time.sleep, [600])
        time.sleep(600)
    except Exception:
        print("caught")
    finally:
        print("cleanup")


@berth.job
def stopped() -> None:
    hang()


@berth.task(secrets=["leak/password", "leak/url"])
def leak(form: str) -> Any:
    secret = berth.secret("leak/password")
    forms = {"small": secret, "large": [secret, "x" * 40_000], "bytes": secret.encode(), "key": {secret: 1}}
    password = berth.secret("leak/url").split(":")[2].partition("@")[0]
    forms |= {"password": password, "large password": [password, "x" * 40_000]}
    return forms.get(form, [len(secret), b"\xff\0"])


@berth.job
def leaks(form: str) -> None:
    leak(form)


class Money:
    def __init__(self, cents: int) -> None:
        self.cents = cents


berth.register_type(Money, lambda money: money.cents, Money)


@berth.task
def double(money: Money) -> Money:
    return Money(2 * money.cents)


@berth.task
def count() -> list[Any]:
    return [defaultdict(int, a=1)]


@berth.task
def missing(counts: Any) -> Any:
    return counts["b"]


@berth.job
def types() -> None:
    double(double(Money(5)))
    missing.map(count.options(serializer="pickle")())


@berth.job
def optional(
    config: dict[str, Any], region: str | None = None, limit: int | None = None, day: date | None = None
) -> None:
    echo(config["rows"], region, limit, day)
    with berth.if_(region):
        echo.options("regional")()


@berth.task(retry={"max_attempts": 3})
def command() -> Any:
    return subprocess.run(["echo", "the command ran"])


@berth.job
def unsupported_unread() -> None:
    command()


@berth.job
def unsupported_read() -> None:
    echo(command.options(retry={"max_attempts": 1})())


@berth.task
def log_to_file() -> str:
    import logging

    logging.info("to the log")
    logging.basicConfig(filename="own.log", level=logging.DEBUG, format="%(message)s")
    logging.debug("to the file")
    with open("own.log") as file:
        return file.read()


@berth.job
def own_logging() -> None:
    log_to_file()

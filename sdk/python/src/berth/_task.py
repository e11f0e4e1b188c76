"""Helpers for programs that run as tasks."""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Mapping

from . import _context

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

_PARAM = "BERTH_PARAM_"


class _Params(dict[str, str]):
    def __missing__(self, name: str) -> str:
        raise KeyError(f"this run has no parameter {name!r}; it has {sorted(self)}")


params: Mapping[str, str] = _Params(
    (name[len(_PARAM) :].lower(), value) for name, value in os.environ.items() if name.startswith(_PARAM)
)
"""The run's parameters, as strings. In their names, `-` is replaced by `_`."""


class Skip(BaseException):
    """Raise this in a task function to end the task as skipped. `except Exception` does not catch it."""


class Stopped(BaseException):
    """Raised in a task function when its task is cancelled, preempted or timed out.

    `finally` and `with` blocks then have `stop_grace` to clean up. `except Exception` does not catch it.
    """

    def __init__(self, signal_number: int) -> None:
        super().__init__(signal_number)
        self.signal_number = signal_number


class Connection:
    """The settings of a connection. Those that it does not set are empty, or `None` for `port`."""

    def __init__(self, name: str) -> None:
        def read(field: str) -> str:
            return _declared(f"{_env_name(name)}_{field}", "connection", name)

        self.name = name
        self.host = read("HOST")
        self.port = int(port) if (port := read("PORT")) else None
        self.database = read("DATABASE")
        self.user = read("USER")
        self.password = read("PASSWORD")
        self.sslmode = read("SSLMODE")
        self.url = read("URL")

    def __repr__(self) -> str:
        return f"<Connection {self.name}>"


def connection(name: str) -> Connection:
    """Returns a connection that the task lists in `connections`."""
    return Connection(name)


def secret(name: str) -> str:
    """Returns a secret that the task lists in `secrets`. `db/key` is read from `$SECRET_DB_KEY`."""
    return _declared(secret_variable(name), "secret", name)


def secret_variable(name: str) -> str:
    return f"SECRET_{_env_name(name)}"


def var(name: str, *_: NoReturn, **__: NoReturn) -> str:
    """Returns a variable of the tenant, with the value that it had when the run was created.

    While a job is defined, this is a placeholder, like a parameter. In a task function, it is the text, and
    so is a global variable that the module has set with it. If the task computes `name`, list the possible
    names in its `variables`. A variable has no default, but a parent tenant can share a value.

        BUCKET = berth.var("bucket")

        @berth.task
        def export() -> str:
            return f"s3://{BUCKET}/orders"
    """
    if _ or __:
        raise TypeError(
            "`berth.var` takes only a name, because variables have no default; for a value that tenants "
            f"inherit, run `berth variable set {name} VALUE --shared --tenant PARENT`"
        )

    # A variable of the author's own environment must not end up in the spec, so only a node reads those.
    if _context.call and not _context.recorder() and var_variable(name) in os.environ:
        return os.environ[var_variable(name)]
    if _context.is_in_task_function():
        raise LookupError(describe_missing_var(name))

    if _context.variables and name in _context.variables and not _context.recorder():
        return _context.variables[name]

    from ._authoring.variables import TenantVariable

    return TenantVariable(name)  # type: ignore[return-value]


def var_variable(name: str) -> str:
    return f"VAR_{_env_name(name)}"


def describe_missing_var(name: str) -> str:
    return f"cannot read the variable `{name}`; pass it as an argument, or set variables=[{name!r}]"


def _env_name(name: str) -> str:
    return re.sub("[^A-Z0-9]", "_", name.upper())


def _declared(variable: str, kind: str, name: str) -> str:
    # In a job function, a value from the author's environment would end up in the spec.
    if variable not in os.environ or _context.recorder():
        raise LookupError(
            f"cannot read the {kind} `{name}`; read it inside a task function that sets {kind}s=[{name!r}]"
        )
    return os.environ[variable]


def progress(
    done: int,
    total: int | None = None,
    note: str | None = None,
    *,
    unit: str | None = None,
    metrics: Mapping[str, object] | None = None,
) -> None:
    """Reports this task's progress. Omitted fields keep their values. Outside a task, prints a line."""
    formatted = {name: str(value) for name, value in (metrics or {}).items()}
    report = {"done": done, "total": total, "note": note, "unit": unit, "metrics": formatted or None}
    line = json.dumps({name: value for name, value in report.items() if value is not None}, default=int)

    try:
        address = os.environ["BERTH_SOCK"]
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(line.encode(), address)
    except (KeyError, OSError):
        # The agent also parses progress lines in the log.
        print(f"::berth progress {line}::", flush=True)


def output(**values: object) -> None:
    """Writes outputs for downstream tasks. A list yields several values. Outside a task, prints them.

    In a job with `outputs`, the key `version` identifies the data. If it is unchanged, nothing becomes stale.
    """
    lines = []
    for key, value in values.items():
        if not re.fullmatch(r"[A-Za-z0-9_-]+", key):
            raise ValueError(f"the key {key!r} may contain only letters, digits, '_' and '-'")

        # A single empty value encodes an empty list.
        items = (value or [""]) if isinstance(value, (list, tuple)) else [value]
        for text in map(str, items):
            if "\n" in text or "\r" in text:
                raise ValueError(f"the output {key!r} contains a line break; encode it with json.dumps")
            lines.append(f"{key}={text}\n")

    if path := os.environ.get("BERTH_OUTPUT"):
        with open(path, "a", encoding="utf-8") as file:
            file.writelines(lines)
    else:
        print(*lines, sep="", end="")

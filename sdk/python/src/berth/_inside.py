"""For programs that run as tasks. This file stands alone: it also goes to nodes, as `berth.py`."""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Mapping
from typing import Dict

_PARAM = "BERTH_PARAM_"


class _Params(Dict[str, str]):
    def __missing__(self, name: str) -> str:
        raise KeyError(f"this run has no parameter {name!r}; it has {sorted(self)}")


params: Mapping[str, str] = _Params(
    (name[len(_PARAM) :].lower(), value) for name, value in os.environ.items() if name.startswith(_PARAM)
)
"""The parameters of the run, as text. Their names have `_` in place of `-`."""


def progress(
    done: int,
    total: int | None = None,
    note: str | None = None,
    *,
    unit: str | None = None,
    metrics: Mapping[str, object] | None = None,
) -> None:
    """Says how far this task is. What is left out stays as it was. Outside of a task it prints a line."""
    figures = {name: str(value) for name, value in (metrics or {}).items()}
    said = {"done": done, "total": total, "note": note, "unit": unit, "metrics": figures or None}
    line = json.dumps({name: value for name, value in said.items() if value is not None}, default=int)
    try:
        address = os.environ["BERTH_SOCK"]
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(line.encode(), address)
    except (KeyError, OSError):
        # The node also finds it in the log.
        print(f"::berth progress {line}::", flush=True)


def output(**values: object) -> None:
    """Leaves values as text for later tasks. A list gives several. Outside of a task it prints them."""
    lines = []
    for key, value in values.items():
        if not re.fullmatch(r"[A-Za-z0-9_-]+", key):
            raise ValueError(f"the key {key!r} may have only letters, digits, '_' and '-'")
        # One empty value stands for an empty list.
        for text in map(str, (value or [""]) if isinstance(value, (list, tuple)) else [value]):
            if "\n" in text or "\r" in text:
                raise ValueError(f"the output {key!r} has a line break: encode it, as json.dumps does")
            lines.append(f"{key}={text}\n")
    if path := os.environ.get("BERTH_OUTPUT"):
        with open(path, "a", encoding="utf-8") as file:
            file.writelines(lines)
    else:
        print(*lines, sep="", end="")

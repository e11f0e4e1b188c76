"""One value of each type that a task can return without installing a package."""

# This imports the SDK of the release that is recorded.
# mypy: ignore-errors

from collections import Counter, OrderedDict, deque
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from ipaddress import IPv4Address
from pathlib import Path, PurePosixPath
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import berth

berth.register_type(IPv4Address, str, IPv4Address)


class Color(Enum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Batch:
    day: date
    rows: dict[str, int]


SAMPLES: dict[str, object] = {
    "none": None,
    "bool": True,
    "int": 2**70,
    "float": float("inf"),
    "complex": 1 + 2j,
    "bare-str": "plain",
    "str": "42 Grüße\n",
    "bytes": b"\x00\xff",
    "attachment": bytes(range(256)) * 20,
    "bytearray": bytearray(b"ab"),
    "list": [1, "a", [None]],
    "large-list": list(range(3000)),
    "tuple": (1, (2,)),
    "set": {1, 2},
    "frozenset": frozenset({3}),
    "dict": {"a": 1},
    "keyed-dict": {1: "a", "$b": 2},
    "ordered-dict": OrderedDict(b=1, a=2),
    "counter": Counter("aab"),
    "range": range(1, 9, 2),
    "slice": slice(1, None, 2),
    "decimal": Decimal("2.650"),
    "fraction": Fraction(1, 3),
    "uuid": UUID(int=7),
    "path": Path("/data/a"),
    "pure-path": PurePosixPath("a/b"),
    "date": date(2026, 1, 31),
    "datetime": datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1),
    "time": time(6, 30, tzinfo=timezone(timedelta(hours=2), "east")),
    "timedelta": timedelta(1, 2, 3),
    "enum": Color.RED,
    "namedtuple": Point(1, 2),
    "dataclass": Batch(date(2026, 1, 31), {"de": 1200}),
    "registered": IPv4Address("192.0.2.1"),
    "pickle": deque([1, 2]),
}

"""Splits a value that JSON lacks into a tag and a simpler payload, and joins them again.

The encoder writes the pair as `{"$TAG": payload}`, and encodes the payload recursively. For example,
`(1, date(2025, 3, 1))` becomes `{"$tuple": [1, {"$date": "2025-03-01"}]}`.

A user's class is supported if it is registered, or belongs to a family: enums, named tuples, dataclasses or
Pydantic models. The family is then the tag, and the payload is `[module, class name, state]`. Pickle is the
last resort, and only if the task allows it.
"""

from __future__ import annotations

import sys
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from importlib import import_module
from pathlib import Path, PosixPath, PurePosixPath
from typing import Any, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

from .. import _context
from . import DICT_TYPES, CodecError, Decoder, Encoder, frames, is_searched

_INLINE_BYTES_MAX = 4096


def _pairs(mapping: Any) -> list[Any]:
    return [list(pair) for pair in mapping.items()]


def _members(values: Any) -> list[Any]:
    # The order of a set differs between processes, and would change the job's version.
    return sorted(values, key=repr)


def _clock(value: Any) -> list[Any]:
    return [value.replace(tzinfo=None).isoformat(), value.tzinfo, value.fold]


_TYPES: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    list: (list, list),
    tuple: (list, tuple),
    set: (_members, set),
    frozenset: (_members, frozenset),
    **{kind: (_pairs, kind) for kind in DICT_TYPES},
    OrderedDict: (_pairs, OrderedDict),
    Counter: (dict, Counter),
    range: (lambda v: [v.start, v.stop, v.step], lambda p: range(*p)),
    slice: (lambda v: [v.start, v.stop, v.step], lambda p: slice(*p)),
    bytes: (lambda v: b64encode(v).decode(), b64decode),
    bytearray: (bytes, bytearray),
    complex: (str, complex),
    Decimal: (str, Decimal),
    Fraction: (str, Fraction),
    UUID: (str, UUID),
    PosixPath: (str, Path),
    PurePosixPath: (str, PurePosixPath),
    date: (str, date.fromisoformat),
    datetime: (_clock, lambda p: datetime.fromisoformat(p[0]).replace(tzinfo=p[1], fold=p[2])),
    time: (_clock, lambda p: time.fromisoformat(p[0]).replace(tzinfo=p[1], fold=p[2])),
    timedelta: (lambda v: [v.days, v.seconds, v.microseconds], lambda p: timedelta(*p)),
    timezone: (lambda v: list(v.__getinitargs__()), lambda p: timezone(*p)),
    ZoneInfo: (lambda v: v.key, ZoneInfo),
}
"""For each type, the functions that make its payload and restore it. Its name is the tag."""
_JOINS = {kind.__name__: join for kind, (_, join) in _TYPES.items()}
_registered: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any], str]] = {}
"""For the name of each of the user's types, the same functions and the module that has registered them."""

T = TypeVar("T")


def register_type(kind: type[T], encode: Callable[[T], Any], decode: Callable[[Any], T]) -> None:
    """Lets tasks receive and return values of exactly this type. Call it at the top of a module.

    `encode` converts a value to supported types, and `decode` restores it:

        berth.register_type(HttpUrl, str, HttpUrl)
    """
    if kind in (*_TYPES, str, int, float, bool, type(None)):
        raise TypeError(f"cannot register {kind.__name__}: it is supported already")
    _registered[_name(kind)] = (encode, decode, _context.running_module().get("__name__", "__main__"))


def _name(kind: type) -> str:
    # Nodes import a script as a module, so name its classes after its file instead of `__main__`.
    main = Path(getattr(sys.modules["__main__"], "__file__", "")).stem
    module = main if kind.__module__ == "__main__" else kind.__module__
    return f"{module}.{kind.__qualname__}"


def split(value: Any, encoder: Encoder) -> tuple[str, Any]:
    kind = type(value)
    if kind is bytes and len(value) > _INLINE_BYTES_MAX:
        return "attachment", encoder.attach(value)
    if kind is bytes and is_searched():
        return "latin1", value.decode("latin-1")
    if kind in (datetime, time) and not encoder.allow_pickle:
        value = value.replace(tzinfo=supported_zone(value))
    if _is_pytz_zone(value):
        # Each offset of a zone is an object of its own, which only these arguments select.
        return "pytz", list(value.__reduce__()[1])
    if kind in _TYPES:
        make_payload = _TYPES[kind][0]
        return kind.__name__, make_payload(value)

    if _registered and (name := _name(kind)) in _registered:
        encode, _, module = _registered[name]
        # Only on a node does the module have the name under which other tasks can import it.
        return "registered", [module if _context.call else None, name, encode(value)]

    if parts := frames.split(value):
        return parts

    if not (family := _family(kind)):
        if encoder.allow_pickle:
            return "pickle", _pickled(value)
        raise CodecError(
            f"the type {_name(kind)} is not supported; convert it to a list, dict, dataclass, DataFrame or "
            "bytes, describe it with `berth.register_type`, or set `serializer='pickle'` on its task"
        )
    if "<locals>" in kind.__qualname__:
        raise CodecError(f"other tasks cannot import {kind.__qualname__}; define it at the top of a module")
    return family, [encoder.module_name(kind), kind.__qualname__, _state(family, value)]


def _is_pytz_zone(zone: object) -> bool:
    return any(
        base.__module__ == "pytz.tzinfo" and base.__name__ != "BaseTzInfo" for base in type(zone).__mro__
    )


def supported_zone(value: Any) -> Any:
    """Returns a value's time zone or, for one of another library, an equivalent that can be encoded."""
    zone = value.tzinfo
    is_supported = type(zone) is timezone or (type(zone) is ZoneInfo and zone.key is not None)
    if value.utcoffset() is None or is_supported or _is_pytz_zone(zone) or _name(type(zone)) in _registered:
        return zone

    # A subclass of `ZoneInfo` has a key, and a zone of dateutil the path of its file.
    key = getattr(zone, "key", None) or getattr(zone, "_filename", "").rpartition("zoneinfo/")[2]
    with suppress(KeyError, ValueError, OSError):
        if key and value.replace(tzinfo=ZoneInfo(key)).utcoffset() == value.utcoffset():
            return ZoneInfo(key)

    years = {1975, 2000, 2025, min(max(getattr(value, "year", 2025), 2), 9998)}
    samples = (datetime(year, month, 15, tzinfo=zone) for year in years for month in (1, 4, 7, 10))
    if any(sample.utcoffset() != value.utcoffset() for sample in samples):
        raise CodecError(
            f"the time zone {_name(type(zone))} has no IANA name, so its rules would be lost; use "
            '`astimezone(ZoneInfo("Area/City"))`, `astimezone(timezone.utc)` or `berth.register_type`'
        )

    fixed = timezone(value.utcoffset())
    name = value.tzname()
    return fixed if name in (None, str(fixed)) else timezone(value.utcoffset(), name)


def join(tag: str, payload: Any, decoder: Decoder) -> Any:
    if tag == "attachment":
        return decoder.archive.read(str(payload))
    if tag == "latin1":
        return payload.encode("latin-1")
    if tag in _JOINS:
        return _JOINS[tag](payload)
    if tag == "frozendict":
        raise CodecError("a frozendict needs Python 3.15; use that version for this task too, or pass a dict")
    if tag in frames.JOINS:
        return frames.JOINS[tag](*payload)
    if tag == "pickle":
        return _unpickled(payload, decoder)

    module, name, state = payload
    if tag == "registered":
        if name not in _registered and module and _context.call:
            import_module(module)
        if name not in _registered:
            raise CodecError(
                f"the value contains a {name}; call `berth.register_type` for it before reading it"
            )
        decode = _registered[name][1]
        return decode(state)

    kind = _find_class(module, name)
    if not isinstance(kind, type) or _family(kind) != tag:
        raise CodecError(f"there is no {tag} {module}.{name}")
    return _restore(tag, kind, state)


def _pickled(value: Any) -> bytes:
    import pickle

    try:
        return pickle.dumps(value, protocol=5)
    except (pickle.PicklingError, TypeError, AttributeError) as error:
        raise CodecError(f"cannot pickle a {_name(type(value))}: {error}") from None


def _unpickled(content: bytes, decoder: Decoder) -> Any:
    import pickle

    if not decoder.allow_pickle:
        raise CodecError(
            "it is pickled, and loading it can run any code; if you trust the job, set `allow_pickle`"
        )
    return pickle.loads(content)


def _family(kind: type) -> str | None:
    if issubclass(kind, Enum):
        return "enum"
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return "namedtuple"

    # The contents of a built-in base class would be lost.
    has_builtin_base = issubclass(kind, (*_TYPES, str, int, float, BaseException))
    if hasattr(kind, "__dataclass_fields__") and not has_builtin_base:
        return "dataclass"
    return "model" if hasattr(kind, "__pydantic_fields_set__") else None


def _state(family: str, value: Any) -> Any:
    if family == "enum":
        return value.value
    if family == "namedtuple":
        return list(value)
    if family == "model":
        return value.__getstate__()
    from dataclasses import fields

    declared = {
        field.name: getattr(value, field.name) for field in fields(value) if hasattr(value, field.name)
    }
    return {**declared, **getattr(value, "__dict__", {})}


def _restore(family: str, kind: Any, state: Any) -> Any:
    if family == "enum":
        return kind(state)
    if family == "namedtuple":
        return kind._make(state)

    # Bypass `__post_init__` and validators, which have run already and may change the values again.
    value = object.__new__(kind)
    if family == "model":
        value.__setstate__(state)
    else:
        for name, item in state.items():
            object.__setattr__(value, name, item)
    return value


def _find_class(module: str, name: str) -> Any:
    """Looks up the class that an encoded value names.

    Only a task imports the module. A client must have imported it already, because another user's task may
    have written the value, and must not choose which code the client runs.
    """
    found: Any = import_module(module) if _context.call else sys.modules.get(module)
    main = sys.modules["__main__"]
    if not found and Path(getattr(main, "__file__", "")).stem == module.rpartition(".")[2]:
        found = main
    if not found:
        raise CodecError(f"the value contains a {module}.{name}; import `{module}` before reading it")

    for part in name.split("."):
        found = getattr(found, part, None)
    return found

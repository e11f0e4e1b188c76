"""Converts enums and resource amounts between the API's form and the one that specs and the CLI use."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date, timedelta
from fractions import Fraction
from typing import Any

from ._errors import Invalid
from ._spec import as_text

Amounts = Mapping[str, float | str]

_BYTE_UNITS = {
    "B": 1,
    **{prefix: 1000**power for power, prefix in enumerate("kMGTP", 1)},
    **{f"{prefix}i": 1024**power for power, prefix in enumerate("KMGTP", 1)},
}
_MILLI_UNITS = {"": 1000, "m": 1}


def spell(enum: Any, number: int) -> str:
    """Returns `viewer` for `ROLE_VIEWER`, and `unknown` for a value of a newer release."""
    return _spellings(enum).get(number, "unknown")


def enum_name(enum: Any, spelling: str) -> str:
    """Returns `ROLE_VIEWER` for `viewer`."""
    numbers = {text: number for number, text in _spellings(enum).items()}
    if spelling not in numbers:
        raise Invalid(f"unknown value {spelling!r}; use one of {', '.join(numbers)}")
    return str(enum.Name(numbers[spelling]))


def _spellings(enum: Any) -> dict[int, str]:
    prefix = enum.Name(0).removesuffix("UNSPECIFIED")
    return {number: name.removeprefix(prefix).lower() for name, number in enum.items() if number}


def as_list(values: str | Sequence[str]) -> list[str]:
    """Treats a string as one value, instead of as its characters."""
    return [values] if isinstance(values, str) else list(values)


def reject_empty(**arguments: str | None) -> None:
    """Rejects empty strings, for which the API would select everything or use a default."""
    for argument, value in arguments.items():
        if value == "":
            raise Invalid(f"`{argument}` is empty; pass a value, or omit an optional argument")


def require_timedelta(argument: str, value: object) -> timedelta:
    if not isinstance(value, timedelta):
        raise Invalid(f"`{argument}` must be a datetime.timedelta, such as timedelta(days=1), not {value!r}")
    return value


def secret_text(value: object) -> str:
    """Returns a secret as text. Unlike those of protobuf, the error does not contain the value."""
    with suppress(UnicodeError):
        encoded = value.encode() if isinstance(value, str) else value
        if isinstance(encoded, bytes):
            return encoded.decode()
    raise Invalid("a secret must be UTF-8 text; encode binary data first, for example as base64")


def encode_params(params: Mapping[str, object] | None) -> dict[str, str]:
    """Omits the parameters that are `None`, so that they have their defaults."""
    return {name: as_text(value) for name, value in (params or {}).items() if value is not None}


def encode_date(value: date | str) -> str:
    return value if isinstance(value, str) else value.isoformat()


def encode_amounts(amounts: Amounts | None) -> dict[str, int]:
    return {resource: _encode_amount(resource, amount) for resource, amount in (amounts or {}).items()}


def decode_amounts(amounts: Mapping[str, int]) -> dict[str, float]:
    """Returns cpu in cores, memory in bytes, and other resources in whole units."""
    return {name: amount if name == "memory" else amount / 1000 for name, amount in amounts.items()}


def _encode_amount(resource: str, amount: float | str) -> int:
    """Converts an amount to the API's unit: bytes for memory, and otherwise thousandths (`0.5` is 500).

    The CLI has the same rules, and both run the cases in `sdk/tests/vectors/quantities.toml`.
    """
    units = _BYTE_UNITS if resource == "memory" else _MILLI_UNITS
    parts = re.fullmatch(r"\+?([0-9]{1,18}(?:\.[0-9]{1,18})?)([a-zA-Z]*)", str(amount))
    if parts and parts[2] in units:
        exact = Fraction(parts[1]) * units[parts[2]]
        if exact.denominator == 1 and exact < 1 << 64:
            return exact.numerator

    expected = "a number such as 4, 0.5 or '500m', with at most three decimal places"
    if resource == "memory":
        expected = "a number with a unit, such as '512Mi', '1.5Gi', '2G' or '4096B'"
    raise Invalid(f"invalid amount {amount!r} of {resource}: expected {expected}")

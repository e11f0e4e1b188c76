"""Converts enums and resource amounts between the API's form and the one that specs and the CLI use."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from fractions import Fraction
from typing import Any

from ._errors import Invalid

Amounts = Mapping[str, float | str]

_FACTORS = {
    "": Fraction(1),
    "m": Fraction(1, 1000),
    "k": Fraction(1000),
    **{prefix: Fraction(1000**power) for power, prefix in enumerate("KMGTP", 1)},
    **{f"{prefix}i": Fraction(1024**power) for power, prefix in enumerate("KMGTP", 1)},
}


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


def encode_amounts(amounts: Amounts | None) -> dict[str, int]:
    return {resource: _encode_amount(resource, amount) for resource, amount in (amounts or {}).items()}


def decode_amounts(amounts: Mapping[str, int]) -> dict[str, float]:
    """Returns cpu in cores, memory in bytes, and other resources in whole units."""
    return {name: amount if name == "memory" else amount / 1000 for name, amount in amounts.items()}


def _encode_amount(resource: str, amount: float | str) -> int:
    """Converts an amount to the API's unit: bytes for memory, and otherwise thousandths (`0.5` is 500)."""
    parts = re.fullmatch(r"(\d+(?:\.\d+)?)([a-zA-Z]*?)B?", str(amount))
    if not parts or parts[2] not in _FACTORS:
        raise Invalid(f"invalid amount {amount!r} of {resource}; use a number, or text such as 500m or 8Gi")

    units = Fraction(parts[1]) * _FACTORS[parts[2]] * (1 if resource == "memory" else 1000)
    if 0 < units < 1:
        raise Invalid(f"the amount {amount!r} of {resource} is too small")
    return round(units)

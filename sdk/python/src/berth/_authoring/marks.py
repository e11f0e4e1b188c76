"""Names the calls that continue from their own previous result.

The servers keep a result under its task's name. With the usual `load`, `load-2` and so on, editing the list
of a loop would hand one table's result to another, so such a call is named after its constant arguments.
"""

from __future__ import annotations

import hashlib
import inspect
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from .._values import CodecError, Encoder, to_line
from .call import signature_of
from .globals import parts
from .placeholders import Computed, Placeholder, Value
from .previous import PreviousResult

_WORDS_CHARS_MAX = 24
_PLAIN = re.compile(rf"[a-z][a-z0-9_]{{0,{_WORDS_CHARS_MAX - 1}}}")


class _Constants(Encoder):
    def module_name(self, kind: type) -> str:
        """A file is `__main__` for the client, and has its own name for the CLI."""
        return ""

    def attach(self, content: Any) -> int:
        raise CodecError("it is too large")


def name_suffix(
    function: Any, args: Sequence[object], kwargs: Mapping[str, Any], fields: Mapping[str, Any]
) -> str:
    """Returns `-orders` for `load("orders")`, or nothing if the call does not read its own result.

    Anything other than one plain word as the first argument also gets a digest.
    """
    signature = signature_of(function, follow_wrapped=not inspect.isfunction(function))
    try:
        given = signature.bind(*args, **kwargs).arguments
    except TypeError:
        # `Call.bind` reports this.
        return ""

    defaults = [param.default for name, param in signature.parameters.items() if name not in given]
    if not _reads_own_result([list(given.values()), defaults, fields]):
        return ""

    constants = _constants(given)
    if not constants:
        return ""

    first = constants.get(next(iter(signature.parameters)))
    if len(constants) == 1 and type(first) is str and _PLAIN.fullmatch(first):
        return f"-{first}"

    text = to_line(sorted(constants.items()))
    scalars = " ".join(str(value) for value in constants.values() if type(value) in (str, int))
    words = "-".join(re.findall("[a-z0-9_]+", scalars.lower()))[:_WORDS_CHARS_MAX].strip("-")
    digest = hashlib.sha256(text.encode()).hexdigest()[:8]
    return f"-{words}-{digest}" if words else f"-{digest}"


def _reads_own_result(values: object) -> bool:
    members: Iterator[Any] = parts(values)
    leaves = (leaf for value in members if issubclass(type(value), Value) for leaf in value._leaves())
    return any(isinstance(leaf, PreviousResult) and not leaf._task for leaf in leaves)


def _constants(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Encodes the arguments that have no placeholder, and the constant parts of text that has one."""
    constants = {}
    for name, value in arguments.items():
        if isinstance(value, Computed) and value._operation == "join":
            value = [text for text in _texts(value) if text]
            if not value:
                continue
        if any(issubclass(type(part), Placeholder) for part in parts(value)):
            continue

        # `Call.bind` reports what cannot be encoded.
        with suppress(CodecError):
            constants[name] = _Constants().encode(value)
    return constants


def _texts(value: Any) -> list[str]:
    if isinstance(value, Computed):
        return [text for operand in value._operands for text in _texts(operand)]
    return [str(value)] if type(value) in (str, int) else []

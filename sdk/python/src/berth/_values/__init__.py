"""The encoding of arguments and results (`docs/design/python.md#function-tasks`).

A value is JSON, in which `{"$TAG": ...}` stands for a type that JSON lacks. It is stored as one line of a
task's output or, if it is large or has binary attachments, as a file (see `archive`).
"""

from __future__ import annotations

import _json
import sys

from .. import _context

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

RESULT = "berth-result"
"""The output key of a function's return value."""
UNSTORED = "berth-unstored"
"""Replaces `RESULT` if that cannot be stored and no task reads it. Its value is the name of the type."""
FILE_PREFIX = "blob:"
SEARCHABLE_FLAG = "--has-secrets"
"""Tells the runtime that its job has secrets. See `is_searched`."""
_JSON_WORDS = ("true", "false", "null", "NaN", "Infinity")
_JSON_SCALARS = (str, int, float, bool, type(None))

DICT_TYPES: tuple[Any, ...] = (dict, frozendict) if sys.version_info >= (3, 15) else (dict,)  # noqa: F821


class CodecError(ValueError):
    """A value cannot be passed on unchanged."""


def is_searched() -> bool:
    """Tests whether this task's result is searched for secrets, which compression or Base64 would hide."""
    return SEARCHABLE_FLAG in (_context.call or {}).get("flags", ())


class Encoder:
    def __init__(self, allow_pickle: bool = False) -> None:
        self.allow_pickle = allow_pickle
        self.attachments: list[Any] = []

    def encode(self, value: Any) -> Any:
        """Returns a value's JSON form. Types match exactly, so a subclass never decays to its base."""
        kind = type(value)
        if kind in _JSON_SCALARS:
            return value
        if kind is list:
            return [self.encode(item) for item in value]
        if kind is dict and all(self.is_plain_key(key) for key in value):
            return {key: self.encode(item) for key, item in value.items()}
        from . import tagged

        tag, payload = tagged.split(value, self)
        return {f"${tag}": self.encode(payload)}

    def is_plain_key(self, key: object) -> bool:
        return type(key) is str and "$" not in key

    def attach(self, content: Any) -> int:
        self.attachments.append(content)
        return len(self.attachments) - 1

    def module_name(self, kind: type) -> str:
        return kind.__module__


class Decoder:
    def __init__(self, allow_pickle: bool = False, archive: Any = None) -> None:
        self.allow_pickle = allow_pickle
        self.archive = archive

    def decode(self, tree: Any) -> Any:
        if type(tree) is list:
            return [self.decode(item) for item in tree]
        if type(tree) is not dict:
            return tree
        if len(tree) == 1 and (key := next(iter(tree))).startswith("$"):
            return self.join(key[1:], self.decode(tree[key]))
        return {key: self.decode(item) for key, item in tree.items()}

    def join(self, tag: str, payload: Any) -> Any:
        from . import tagged

        return tagged.join(tag, payload, self)


# `json` imports `re`, which takes as long as starting the interpreter, so call its C functions directly.
class _ScannerSettings:
    strict = True
    array_hook = None
    object_hook = None
    object_pairs_hook = None
    parse_int = int
    parse_float = float
    parse_constant = float


_c: Any = _json
try:
    _scan = _c.make_scanner(_ScannerSettings)
    _chunks = _c.make_encoder(None, None, _c.encode_basestring_ascii, None, ":", ",", False, False, True)
except (AttributeError, TypeError):
    # Those functions are private, and a stored job must keep working on a later Python that changes them.
    import json

    _scan = json.JSONDecoder().raw_decode
    _chunks = json.JSONEncoder(separators=(",", ":")).iterencode


def _is_bare(text: str) -> bool:
    return (text[:1].isalpha() or text[:1] == "/") and text not in _JSON_WORDS


def to_line(tree: Any) -> str:
    """Formats JSON. Simple strings have no quotes, so that a mapped task is named `clean[de]`."""
    is_simple = type(tree) is str and tree.isprintable() and not tree.startswith(FILE_PREFIX)
    return str(tree) if is_simple and _is_bare(tree) else "".join(_chunks(tree, 0))


def from_line(line: str) -> Any:
    if _is_bare(line):
        return line
    try:
        tree, end = _scan(line, 0)
    # Before Python 3.12, a syntax error is a SystemError unless `json` has been imported.
    except (StopIteration, ValueError, SystemError):
        end = -1
    if end != len(line):
        raise CodecError(f"{line[:80]!r} is not valid JSON")
    return tree

"""Keeps a task's secrets out of its result, which viewers can read.

The servers search outputs too, but cannot see through compression, Base64 or the escapes of JSON.
"""

from __future__ import annotations

import functools
import json
import os
from typing import Any
from urllib.parse import quote, urlsplit

from .._values import CodecError, Encoder, to_line

_LINE_BYTES_MIN = 4
"""As on the servers, each line of a secret counts on its own, unless it is shorter than this."""


class CheckingEncoder(Encoder):
    """`names` has the name of the secret that is in each of the files `secret.0`, `secret.1` and so on."""

    def __init__(self, directory: str, names: list[str], allow_pickle: bool) -> None:
        super().__init__(allow_pickle)
        self._names = dict.fromkeys(_issued_tokens(), "a connection's token")
        for number, name in enumerate(names):
            with open(f"{directory}/secret.{number}", encoding="utf-8") as file:
                lines = [line.strip() for line in file if len(line.strip().encode()) >= _LINE_BYTES_MIN]
            self._names.update((form, name) for line in lines for form in (line, quote(line, safe="")))

    def checked_line(self, value: Any) -> str:
        line = to_line(self.encode(value))
        for text, name in self._names.items():
            if text in line or json.dumps(text)[1:-1] in line:
                raise _leak(name)
        return line

    def encode(self, value: Any) -> Any:
        # Every binary format passes through here. NumPy stores strings as UTF-32.
        if type(value) is bytes:
            for text, name in self._names.items():
                if text.encode() in value or text.encode("utf-32-le") in value:
                    raise _leak(name)
        return super().encode(value)


@functools.cache
def _issued_tokens() -> list[str]:
    """Returns the tokens that the task's SDKs have obtained (ADR 142). The function must have returned."""
    if not (url := urlsplit(os.environ.get("BERTH_ISSUED_TOKENS_URL", ""))).netloc:
        return []
    from http.client import HTTPConnection

    server = HTTPConnection(url.netloc, timeout=60)
    server.request("GET", url.path)
    return [token for token in json.load(server.getresponse()) if len(token) >= _LINE_BYTES_MIN]


def _leak(name: str) -> CodecError:
    return CodecError(f"the result contains `{name}`; leave it out, and give the next task the secret itself")

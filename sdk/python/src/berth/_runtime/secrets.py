"""Keeps a task's secrets out of its result, which anyone who may view the run can read.

`CheckingEncoder` fails the task if its result contains a secret, either verbatim or in a common escaped form,
such as `p%40ss` for `p@ss`. Nodes and servers search outputs too, but cannot see through compression or
Base64, so binary data is checked here before it is encoded.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
from typing import Any
from urllib.parse import quote, quote_plus, urlsplit

from .._values import Encoder, LeakError, to_line

_LINE_BYTES_MIN = 4
"""As on the servers, each line of a secret counts on its own, unless it is shorter than this."""

_SECRET_FIELD = r"((access|account|api|private|secret)key|bearer|passphrase|passwd|password|secret|token)$"


def forms_of(secret: str) -> set[str]:
    """Returns the strings that reveal a secret."""
    values = [secret]
    # If the secret contains a JSON object, fields such as `private_key` are secrets by themselves.
    with contextlib.suppress(ValueError, RecursionError):
        document, _ = json.JSONDecoder().raw_decode(secret, secret.index("{"))
        values += _secret_fields(document, "")

    forms = set()
    for line in re.split(r"\r?\n", "\n".join(values)):
        if len(line.encode()) >= _LINE_BYTES_MIN:
            forms.add(line)
        if len(line.strip().encode()) >= _LINE_BYTES_MIN:
            forms.update(_escaped_forms(line.strip()))
    return forms


def _secret_fields(value: Any, name: str) -> list[str]:
    if isinstance(value, dict):
        return [found for key, field in value.items() for found in _secret_fields(field, key)]
    if isinstance(value, list):
        return [found for item in value for found in _secret_fields(item, name)]
    if isinstance(value, str) and re.search(_SECRET_FIELD, re.sub(r"[^a-z0-9]", "", name.lower())):
        return [value]
    return []


def _escaped_forms(line: str) -> list[str]:
    """Returns a line as JSON, URLs, shells, CSV and Python's `repr` would write it."""
    in_json = json.dumps(line, ensure_ascii=False)[1:-1]
    forms = [line, in_json, json.dumps(line)[1:-1], quote(line, safe=""), quote(line), quote_plus(line)]
    forms += [_add_backslashes(line, '"$\\`'), _add_backslashes(line, " !\"$&'()*,;<>?[\\]^`{|}")]
    forms += [line.replace('"', '""'), _add_backslashes(in_json, '"\\'), _add_backslashes(in_json, "\\")]
    forms += [line.replace("'", "'\\''"), line.replace("'", "'\"'\"'")]

    escaped = line.replace("\\", "\\\\").replace("\t", "\\t")
    for text in (escaped, escaped.replace("'", "\\'")):
        as_bytes = "".join(chr(byte) if 32 <= byte < 127 else f"\\x{byte:02x}" for byte in text.encode())
        forms += [text, as_bytes]
    return forms


def _add_backslashes(text: str, special: str) -> str:
    return "".join(f"\\{character}" if character in special else character for character in text)


def task_secrets(directory: str, names: list[str]) -> dict[str, str]:
    """Maps each string that reveals one of this task's secrets to the name of that secret.

    `names` has the name of the secret that is in each of the files `secret.0`, `secret.1` and so on.
    """
    forms = {form: "a connection's token" for token in _issued_tokens() for form in forms_of(token)}
    for number, name in enumerate(names):
        with open(f"{directory}/secret.{number}", encoding="utf-8") as file:
            forms.update(dict.fromkeys(forms_of(file.read()), name))
    return forms


class CheckingEncoder(Encoder):
    """Rejects a value that contains one of the `task_secrets`."""

    def __init__(self, directory: str, names: list[str], allow_pickle: bool) -> None:
        super().__init__(allow_pickle)
        self._names = task_secrets(directory, names)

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
    """Returns the tokens that the task's SDKs have obtained. It must obtain no more."""
    url = urlsplit(os.environ.get("BERTH_ISSUED_TOKENS_URL", ""))
    if not url.netloc:
        return []

    from http.client import HTTPConnection

    server = HTTPConnection(url.netloc, timeout=60)
    server.request("GET", url.path)
    return [token for token in json.load(server.getresponse()) if len(token) >= _LINE_BYTES_MIN]


def _leak(name: str) -> LeakError:
    return LeakError(f"the result contains `{name}`; leave it out, and give the next task the secret itself")

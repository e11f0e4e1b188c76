"""A value as a ZIP file: `value` holds its JSON, and `0`, `1` and so on hold its attachments."""

from __future__ import annotations

from typing import IO, Any
from zipfile import ZIP_DEFLATED, ZIP_STORED, ZipFile, ZipInfo

from . import Decoder, from_line, is_searched


def write(path: str, line: str, attachments: list[Any]) -> None:
    # `ZipInfo` has a fixed timestamp, so equal values share one blob.
    with ZipFile(path, "w") as archive:
        archive.writestr(ZipInfo("value"), line, ZIP_STORED if is_searched() else ZIP_DEFLATED, 1)
        for number, content in enumerate(attachments):
            archive.writestr(ZipInfo(str(number)), content)


def read(file: str | IO[bytes], allow_pickle: bool = False) -> Any:
    with ZipFile(file) as archive:
        return Decoder(allow_pickle, archive).decode(from_line(archive.read("value").decode()))

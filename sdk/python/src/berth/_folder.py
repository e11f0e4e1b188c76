"""Folders that come along with specs, in the format that `docs/api.md` describes."""

import hashlib
from collections.abc import Iterator
from pathlib import Path

from ._errors import Invalid
from .v1.jobs_pb2 import UploadRequest

SEEN_AT = "/berth/files"
_BYTES_MAX = 16 << 20
_PART_BYTES = 512 << 10
_LEFT_OUT = {".git", ".venv", "__pycache__", "node_modules"}
_HAS_PATH, _IS_EXECUTABLE, _HAS_CONTENT = 1, 2, 4


def parts(folder: Path, tenant: str) -> list[UploadRequest]:
    """Reads a folder. The same files always give the same name."""
    try:
        packed = _pack(folder)
    except (OSError, UnicodeError) as error:
        raise Invalid(f"cannot upload {folder}: {error}") from error
    name = f"{tenant}.{hashlib.sha256(packed).hexdigest()[:32]}"
    pieces = [packed[start : start + _PART_BYTES] for start in range(0, len(packed), _PART_BYTES)]
    return [
        UploadRequest(tenant=tenant, name=name, parts=len(pieces), part=place, data=data)
        for place, data in enumerate(pieces)
    ]


def _pack(folder: Path) -> bytes:
    records, size = [], 0
    for file in _files(folder):
        path, status = file.relative_to(folder).as_posix().encode(), file.stat()
        size += len(path) + status.st_size
        if size > _BYTES_MAX:
            raise Invalid(
                f"with {file}, the folder has more than {_BYTES_MAX >> 20} MiB: upload a smaller one"
            )
        records.append(_record(path, bool(status.st_mode & 0o111), file.read_bytes()))
    return _number(len(records)) + b"".join(records)


def _files(folder: Path) -> Iterator[Path]:
    for entry in sorted(folder.iterdir()):
        if entry.is_file():
            # Such files usually have passwords.
            if entry.name != ".env" and not entry.name.startswith(".env."):
                yield entry
        elif entry.name in _LEFT_OUT:
            continue
        elif entry.is_symlink():
            raise Invalid(f"cannot upload {entry}: only links to files come along")
        elif entry.is_dir():
            yield from _files(entry)


def _record(path: bytes, executable: bool, content: bytes) -> bytes:
    fields = {_HAS_PATH: _number(len(path)) + path}
    if executable:
        fields[_IS_EXECUTABLE] = _number(1)
    if content:
        fields[_HAS_CONTENT] = _number(len(content)) + content
    return _number(sum(fields)) + b"".join(fields.values())


def _number(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _number(value >> 7)

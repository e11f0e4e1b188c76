"""Hashes the files that are uploaded with a spec. `docs/reference/api.md` specifies the manifest."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path

from ._errors import Invalid

_BYTES_MAX = 1 << 30
_ENTRIES_MAX = 10_000
# The Rust SDK has the same list, so that both give an upload the same name.
_EXCLUDED = {".git", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".venv", "__pycache__", "node_modules"}


class Upload:
    """A directory and generated files, as blobs. Files on disk are read again if the servers need them."""

    def __init__(self, directory: Path | None, extra_files: Mapping[str, str | bytes] | None = None) -> None:
        self.sizes: dict[str, int] = {}
        self._sources: dict[str, Path | bytes] = {}
        try:
            files: dict[str, Path | bytes] = {**_list(directory)} if directory else {}
            for path, content in (extra_files or {}).items():
                files[path] = content.encode() if isinstance(content, str) else content
            records = "".join(self._record(path, files[path]) for path in sorted(files))
            self.manifest = self._add(f"berth upload 1\n{records}".encode())
        except (OSError, UnicodeError) as error:
            raise Invalid(f"cannot upload {directory}: {error}") from error

    def name(self, tenant: str) -> str:
        """The value for the spec's `upload` field."""
        return f"{tenant}.{self.manifest}"

    def read(self, digest: str, offset: int, length: int) -> bytes:
        source = self._sources[digest]
        if isinstance(source, bytes):
            return source[offset : offset + length]
        try:
            with source.open("rb") as file:
                file.seek(offset)
                data = file.read(length)
        except OSError as error:
            raise Invalid(f"cannot upload {source}: {error}") from error
        if len(data) < length:
            raise Invalid(f"cannot upload {source}: it changed during the upload")
        return data

    def _record(self, path: str, source: Path | bytes) -> str:
        digest = self._add(source)
        mode = "755" if isinstance(source, Path) and source.stat().st_mode & 0o111 else "644"
        return f"{digest} {self.sizes[digest]} {mode} {path}\0"

    def _add(self, source: Path | bytes) -> str:
        if isinstance(source, bytes):
            digest, size = hashlib.sha256(source).hexdigest(), len(source)
        else:
            with source.open("rb") as file:
                digest, size = hashlib.file_digest(file, "sha256").hexdigest(), file.tell()
        self.sizes[digest], self._sources[digest] = size, source
        return digest


def _list(directory: Path) -> dict[str, Path]:
    """Returns the files by relative path. Checks the limits before a huge directory is hashed or sent."""
    files = {file.relative_to(directory): file for file in islice(_walk(directory), _ENTRIES_MAX + 1)}
    if len(files) + len({parent for path in files for parent in path.parents[:-1]}) > _ENTRIES_MAX:
        raise Invalid(
            f"cannot upload {directory}: it has more than {_ENTRIES_MAX} files and directories; "
            "put them in an archive or an image"
        )
    sizes = {path: file.stat().st_size for path, file in files.items()}
    if sum(sizes.values()) > _BYTES_MAX:
        raise Invalid(
            f"cannot upload {directory}: it exceeds the limit of {_BYTES_MAX >> 20} MiB; "
            f"its largest file is {max(sizes, key=lambda path: sizes[path])}"
        )
    return {path.as_posix(): file for path, file in files.items()}


def _walk(directory: Path) -> Iterator[Path]:
    for entry in directory.iterdir():
        if _is_excluded(entry):
            continue
        if entry.is_file():
            yield entry
        elif entry.is_symlink():
            raise Invalid(f"cannot upload {entry}: only symlinks to files are supported")
        elif entry.is_dir():
            yield from _walk(entry)


def _is_excluded(entry: Path) -> bool:
    if entry.is_dir():
        # `pyvenv.cfg` marks a virtual environment (PEP 405).
        return entry.name in _EXCLUDED or (entry / "pyvenv.cfg").is_file()
    # These files usually contain credentials.
    return entry.name == ".env" or entry.name.startswith(".env.")

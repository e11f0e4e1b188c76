"""Hashes the files that are uploaded with a spec. `docs/reference/api.md` specifies the manifest.

The servers store each file as a blob, named by its SHA-256 digest. One more blob, the manifest, has a record
`DIGEST SIZE MODE PATH` for each file, sorted by path. The manifest's digest thus identifies the whole upload.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from itertools import islice
from pathlib import Path

from ._errors import Invalid
from ._selection import DataSelection, Selection, is_env_file

_BYTES_MAX = 1 << 30
_ENTRIES_MAX = 10_000
_NAMES_SHOWN = 8


class Upload:
    """A directory and generated files, as blobs. Files on disk are read again if the servers need them."""

    def __init__(
        self,
        directory: Path | None,
        extra_files: Mapping[str, str | bytes] | None = None,
        *,
        is_data: bool = False,
    ) -> None:
        self.description = ""
        """What the directory contributes and what it does not, for the user."""
        self.sizes: dict[str, int] = {}
        self._sources: dict[str, Path | bytes] = {}

        try:
            files: dict[str, Path | bytes] = {}
            if directory:
                selection = DataSelection(directory) if is_data else Selection(directory)
                sizes = _list(directory, selection)
                files.update((path.as_posix(), directory / path) for path in sizes)
                self.description = _describe(directory, sizes, sorted(selection.left_out))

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
            digest = hashlib.sha256(source).hexdigest()
            size = len(source)
        else:
            with source.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
                size = file.tell()

        self.sizes[digest] = size
        self._sources[digest] = source
        return digest


def _printable(path: Path) -> str:
    """Escapes a name with which someone else's file could forge a line of the log."""
    return str(path) if str(path).isprintable() else repr(str(path))


def _describe(directory: Path, sizes: Mapping[Path, int], left_out: list[Path]) -> str:
    noun = "file" if len(sizes) == 1 else "files"
    text = f"upload of {directory}: {len(sizes)} {noun}, {sum(sizes.values()):,} bytes"
    if left_out:
        more = f" and {len(left_out) - _NAMES_SHOWN} more" if len(left_out) > _NAMES_SHOWN else ""
        text += f"; left out: {', '.join(map(_printable, left_out[:_NAMES_SHOWN]))}{more}"

    templates = (".example", ".sample", ".template", ".dist")
    if file := next((path for path in left_out if is_env_file(path) and path.suffix not in templates), None):
        text += f"\nnote: {_printable(file)} stays on this machine, so tasks do not have its variables; "
        text += "pass them with `env` or as secrets"
    return text


def _list(directory: Path, selection: Selection | DataSelection) -> dict[Path, int]:
    """Returns the size of each file. Checks the limits before a huge directory is hashed or sent."""
    remedy = "list what tasks do not need in .berthignore"
    if isinstance(selection, DataSelection):
        remedy = "split it, or keep it in a store"

    files = list(islice(selection, _ENTRIES_MAX + 1))
    for path in files:
        # Python decodes the bytes of such a name to these surrogates.
        if re.search("[\udc80-\udcff]", str(path)):
            raise Invalid(f"cannot upload {directory}: the name {_printable(path)} is not valid UTF-8")

    directories = {parent for path in files for parent in path.parents[:-1]}
    if len(files) + len(directories) > _ENTRIES_MAX:
        raise Invalid(
            f"cannot upload {directory}: it has more than {_ENTRIES_MAX} files and directories; "
            f"put them in an archive, or {remedy}"
        )

    sizes = {path: (directory / path).stat().st_size for path in files}
    if sum(sizes.values()) > _BYTES_MAX:
        raise Invalid(
            f"cannot upload {directory}: it exceeds the limit of {_BYTES_MAX >> 20} MiB; "
            f"its largest file is {_printable(max(sizes, key=lambda path: sizes[path]))}; {remedy}"
        )
    return sizes

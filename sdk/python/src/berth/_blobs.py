"""Reads and writes the blob store. All of its calls are idempotent, so they need no keys."""

import asyncio
import hashlib
from collections.abc import Iterable, Iterator

from ._errors import Internal, Unavailable
from ._pool import Pool
from ._upload import Upload
from .v1 import blobs_pb2, stubs

_BATCH_BYTES_MAX = 1 << 20
_BATCH_PARTS_MAX = 64
# A blob has to be written again if a server fails meanwhile.
_ROUNDS_MAX = 3


async def upload(pool: Pool, tenant: str, files: Upload) -> str:
    """Sends the files that the servers do not have yet, and returns the upload's name."""
    blobs = [blobs_pb2.Blob(digest=digest, size=size) for digest, size in files.sizes.items()]
    reserve = blobs_pb2.ReserveBlobsRequest(tenant=tenant, blobs=blobs)
    commit = blobs_pb2.CommitBlobsRequest(tenant=tenant, blobs=blobs, manifest=files.manifest)

    missing = await pool.call(stubs.Blobs.Reserve, reserve)
    for _ in range(_ROUNDS_MAX):
        batches = _batches(files, missing.blobs)
        while parts := await asyncio.to_thread(next, batches, None):
            write = blobs_pb2.WriteBlobsRequest(tenant=tenant, parts=parts)
            await pool.call(stubs.Blobs.Write, write)

        missing = await pool.call(stubs.Blobs.Commit, commit)
        if not missing.blobs:
            return files.name(tenant)

    raise Unavailable("too few servers stayed up during the upload; try again")


async def read(pool: Pool, tenant: str, digest: str) -> bytes:
    """Downloads and verifies a blob."""
    content = await _download(pool, blobs_pb2.ReadBlobRequest(tenant=tenant, digest=digest))
    if hashlib.sha256(content).hexdigest() != digest:
        raise Internal(f"the server's copy of blob {digest} is corrupt")
    return content


async def read_uploaded_file(pool: Pool, upload: str, path: str) -> bytes:
    tenant, _, manifest = upload.rpartition(".")
    return await _download(pool, blobs_pb2.ReadBlobRequest(tenant=tenant, digest=manifest, path=path))


async def _download(pool: Pool, request: blobs_pb2.ReadBlobRequest) -> bytes:
    content = bytearray()
    while True:
        request.offset = len(content)
        reply = await pool.call(stubs.Blobs.Read, request)
        content += reply.data
        if not reply.data or len(content) >= reply.size:
            return bytes(content)


def _batches(files: Upload, blobs: Iterable[blobs_pb2.Blob]) -> Iterator[list[blobs_pb2.BlobPart]]:
    parts: list[blobs_pb2.BlobPart] = []
    size = 0
    for blob in blobs:
        # An empty blob is written as one empty part.
        for offset in range(0, max(blob.size, 1), _BATCH_BYTES_MAX):
            data = files.read(blob.digest, offset, min(blob.size - offset, _BATCH_BYTES_MAX))
            if size + len(data) > _BATCH_BYTES_MAX or len(parts) == _BATCH_PARTS_MAX:
                yield parts
                parts = []
                size = 0

            parts.append(blobs_pb2.BlobPart(digest=blob.digest, offset=offset, data=data))
            size += len(data)
    if parts:
        yield parts

"""Restores a backup without Berth, as docs/reference/backup-format.md specifies it.

Usage: restore.py MANIFEST DESTINATION [KEY_FILE]
"""

import functools
import hashlib
import hmac
import json
import os
import sys
from pathlib import Path
from urllib.parse import unquote

import zstandard
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

HEADER = b'{"type":"header","format":"berth-backup","version":2}\n'
SEGMENT = 1 << 20

manifest, out = Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve()
key = bytes.fromhex(Path(sys.argv[3]).read_text().strip()) if len(sys.argv) > 3 else None


def require(condition, message):
    if not condition:
        sys.exit(message)


def derive(purpose, length=32):
    return HKDF(SHA256(), length, None, f"berth-backup 2 {purpose}".encode()).derive(key)


def decrypt(data, path):
    require(data[0] == 40, f"{path} has no header")
    salt, prefix = data[1:33], data[33:40]
    cipher = AESGCM(HKDF(SHA256(), 32, salt, path.encode()).derive(derive("encryption")))
    for number, start in enumerate(range(0, len(data), SEGMENT)):
        end = start + SEGMENT
        nonce = prefix + number.to_bytes(4, "big") + bytes([end >= len(data)])
        yield cipher.decrypt(nonce, data[max(start, 40) : end], None)


def decode(data, path):
    frame = b"".join(decrypt(data, path)) if key else data
    decoder = zstandard.ZstdDecompressor(max_window_size=8 << 20).decompressobj()
    content = decoder.decompress(frame)
    require(decoder.eof and not decoder.unused_data, f"{path} is not one frame")
    return content


def id_of(content):
    return (hmac.new(derive("names"), content, "sha256") if key else hashlib.sha256(content)).hexdigest()


@functools.lru_cache(maxsize=16)
def read_object(name, size, stored):
    path = f"objects/{name[:2]}/{name}"
    data = (manifest.parents[1] / path).read_bytes()
    is_format_1 = not key and id_of(data) == name
    content = data if is_format_1 else decode(data, path)
    require(id_of(content) == name and len(content) == size, f"{path} is damaged")
    require(is_format_1 or len(data) == stored, f"{path} has the wrong length")
    return content


def write_file(path, entry):
    size = entry.get("size", 0)
    with path.open("xb") as file:
        for piece in entry.get("pieces", []):
            content = read_object(*piece)
            if "slice" in entry:
                offset = entry["slice"].get("offset", 0)
                content = content[offset : offset + size]
                require(id_of(content)[:32] == entry["slice"]["digest"], f"{path} is damaged")
            file.write(content)
        require(file.tell() == size, f"{path} has the wrong size")


suffix = f"{derive('id', 8).hex()}.enc" if key else "ndjson.zst"
require(manifest.name.partition(".")[2] == suffix, "the key is wrong or missing")

*lines, trailer = decode(manifest.read_bytes(), f"generations/{manifest.name}").splitlines(keepends=True)
digest = hashlib.sha256(b"".join(lines)).hexdigest()
require(lines[:1] == [HEADER] and digest == json.loads(trailer)["sha256"], "the manifest is damaged")

out.mkdir()
restored = []
for entry in map(json.loads, lines[1:]):
    if entry["type"] in ("special", "unreadable"):
        print(f"not in the backup: {entry['path']}: {entry['note']}", file=sys.stderr)
        continue

    path = out / unquote(entry["path"], errors="surrogateescape")
    require(path.parent.resolve().is_relative_to(out) and path.name != "..", f"unsafe path: {entry['path']}")
    path.parent.mkdir(parents=True, exist_ok=True)
    if entry["type"] == "directory":
        path.mkdir()
    elif entry["type"] == "symlink":
        path.symlink_to(unquote(entry["target"], errors="surrogateescape"))
    else:
        write_file(path, entry)
    restored.append((path, entry))

# A directory gets its mode and time after its contents.
for path, entry in reversed(restored):
    if "owner" in entry and os.geteuid() == 0:
        os.lchown(path, entry["owner"]["uid"], entry["owner"]["gid"])
    if "mode" in entry and not path.is_symlink():
        path.chmod(entry["mode"])
    if "mtime_ns" in entry:
        os.utime(path, ns=(entry["mtime_ns"],) * 2, follow_symlinks=False)

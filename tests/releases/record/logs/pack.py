"""Packs the raw logs that `recorder.rs` has written into one compressed file of each kind.

Usage: pack.py RAW OUTPUT. The format is described in scheduler/state/src/apply/tests/releases/log.rs.
"""

import struct
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

HEADER = struct.Struct("<cI")


@dataclass(frozen=True)
class Budget:
    """What one test may contribute. State hashes do not compress, so the entries decide the file's size."""

    entries_per_test: int
    entries_per_log: int
    bytes_per_log: int


BUDGETS = {
    "rules": Budget(entries_per_test=250, entries_per_log=250, bytes_per_log=400_000),
    "planner": Budget(entries_per_test=100, entries_per_log=100, bytes_per_log=200_000),
    "histories": Budget(entries_per_test=12_000, entries_per_log=3_000, bytes_per_log=2_000_000),
    "simulation": Budget(entries_per_test=12_000, entries_per_log=1_500, bytes_per_log=2_000_000),
    "server": Budget(entries_per_test=50_000, entries_per_log=50_000, bytes_per_log=50_000_000),
}
# Larger final snapshots are left out.
LAST_SNAPSHOT_BYTES_MAX = 100_000


def encode(tag: bytes, payload: bytes) -> bytes:
    return HEADER.pack(tag, len(payload)) + payload


def records(raw: bytes) -> Iterator[tuple[bytes, bytes]]:
    position = 0
    while position < len(raw):
        tag, length = HEADER.unpack_from(raw, position)
        position += HEADER.size + length
        yield tag, raw[position - length : position]


def shorten(raw: bytes, entries_max: int, bytes_max: int) -> tuple[bytes, int]:
    """Returns the longest beginning of a log that fits the limits, and its number of entries."""
    packed = bytearray()
    last_snapshot = bytearray()
    complete = 0
    entries = 0
    for tag, payload in records(raw):
        if tag == b"F":
            last_snapshot += encode(tag, payload)
            continue

        packed += encode(tag, payload)
        if entries == entries_max or len(packed) > bytes_max:
            return bytes(packed[:complete]), entries
        if tag == b"H":
            complete = len(packed)
            entries += 1

    if len(last_snapshot) <= LAST_SNAPSHOT_BYTES_MAX:
        packed += last_snapshot
    return bytes(packed), entries


def pack(directory: Path, budget: Budget) -> bytes:
    packed = bytearray()
    used: Counter[str] = Counter()
    for path in sorted(directory.iterdir()):
        test = path.stem
        entries_max = min(budget.entries_per_log, budget.entries_per_test - used[test])
        log, entries = shorten(path.read_bytes(), entries_max, budget.bytes_per_log)
        if entries > 0:
            packed += encode(b"N", path.name.encode()) + log
            used[test] += entries

    print(f"{directory.name}: {used.total()} entries of {len(used)} tests")
    return bytes(packed)


def main() -> None:
    raw, output = map(Path, sys.argv[1:])
    output.mkdir(parents=True, exist_ok=True)
    for directory in sorted(raw.iterdir()):
        command = ["zstd", "--quiet", "--force", "-19", "-o", str(output / f"{directory.name}.zst")]
        subprocess.run(command, input=pack(directory, BUDGETS[directory.name]), check=True)


if __name__ == "__main__":
    main()

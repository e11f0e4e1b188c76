#!/usr/bin/env python3
"""Records what the transfers of a release store, for executors/transfer/tests/integration/releases.rs.

Run it as root, with PostgreSQL's `pg_dump`, `mariadb-dump`, `setfacl`, `setfattr` and `zstd` installed, and
with the variables that `cargo xtask setup stores` prints.
"""

import argparse
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True

from transfers import backups, copies, format1, loads, pollers  # noqa: E402
from transfers.part import ROOT, Release  # noqa: E402

HOST_NAME = "corpus"
PARTS = {
    "backups": backups.record,
    "object-backups": backups.record_objects,
    "copies": copies.record,
    "local-copies": copies.record_local,
    "loads": loads.record,
    "pollers": pollers.record,
}
FORMAT_1_PARTS = {"backups": format1.record, "object-backups": backups.record_objects}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory with the released programs")
    parser.add_argument("output", type=Path, help="tests/releases/COMMIT/transfers")
    parser.add_argument("parts", nargs="*", help="the parts to record; by default all")
    parser.add_argument("--format-1", action="store_true", help="record the backups of commit 1ebd9e9b")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()

    if not arguments.isolated:
        os.execvp("unshare", ["unshare", "--mount", "--uts", sys.executable, *sys.argv, "--isolated"])

    socket.sethostname(HOST_NAME)
    os.umask(0o022)
    arguments.output.mkdir(parents=True, exist_ok=True)
    release = Release(arguments.programs.resolve(), arguments.output.resolve(), arguments.format_1)

    parts = FORMAT_1_PARTS if arguments.format_1 else PARTS
    for name in arguments.parts or parts:
        with tempfile.TemporaryDirectory() as scratch:
            os.chmod(scratch, 0o755)
            subprocess.run(["mount", "--bind", scratch, ROOT], check=True)
            parts[name](release)
            subprocess.run(["umount", ROOT], check=True)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Records a server, an agent and a client of a release, for tests/cluster/src/upgrade/releases.rs.

Run it as root, with `cc`, `zstd` and the variables that `cargo xtask setup python` prints. It takes about ten
minutes. Then run it with `--manual`, in a Python that has pandas, Polars, pyarrow and Pydantic.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.request import urlopen

sys.dont_write_bytecode = True

from cluster import basics, changes, dates, guides, views  # noqa: E402
from cluster.host import LOGS, ROOT, SOURCES, Host, wait_until, write  # noqa: E402

BOOT_ID = "00000000-0000-4000-8000-000000000001\n"
# Caches, and the attempts' copies of the host's user database.
EXCLUDED = ["./agent/venvs/*", "./agent/secrets/*", "./agent/attempts/*/users", "./home/.cache", "./specs"]


class Receiver(BaseHTTPRequestHandler):
    """Accepts the notifications."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def live_four_days(host: Host) -> None:
    host.found(f"{dates.MONDAY}T01:00")
    dates.monday_night(host)
    changes.monday_night(host)

    mornings = {
        dates.MONDAY: [],
        dates.TUESDAY: [dates.tuesday_morning],
        dates.WEDNESDAY: [dates.wednesday_morning],
        dates.THURSDAY: [dates.thursday_morning, changes.thursday_morning],
    }
    for day, actions in mornings.items():
        host.skip_to(f"{day}T02:00")
        host.skip_to(f"{day}T06:00")
        for action in actions:
            action(host)
            host.settle()
        host.skip_to(f"{day}T09:00")

    dates.thursday_noon(host)
    changes.thursday_noon(host)
    basics.create(host)


def archive(target: Path, *members: str) -> None:
    excluded = [f"--exclude={pattern}" for pattern in EXCLUDED]
    options = ["--format=gnu", "--numeric-owner", "--sort=name", "--warning=no-file-ignored", *excluded]
    subprocess.run(
        ["tar", *options, "-I", "zstd -19 --long", "-cf", target, "-C", ROOT, *members], check=True
    )


def take_snapshot(host: Host) -> None:
    """Lets the server take a snapshot, and keeps the result beside its unchanged directory."""
    server, original = ROOT / "server", Path("/run/server")
    subprocess.run(["cp", "-a", server, original], check=True)
    host.takes_snapshots = True
    host.start("server")

    def has_snapshot() -> bool:
        with suppress(OSError), urlopen("http://127.0.0.1:7072/metrics") as metrics:
            return bool(re.search(rb"^berth_raft_stored_snapshots_total [1-9]", metrics.read(), re.M))
        return False

    wait_until("a snapshot", has_snapshot)
    host.kill("server")

    (ROOT / "snapshot").mkdir()
    for file in server.glob("*.redb"):
        shutil.copy2(file, ROOT / "snapshot")
    shutil.rmtree(server)
    subprocess.run(["cp", "-a", original, server], check=True)


def record(host: Host, output: Path) -> None:
    live_four_days(host)
    (ROOT / "backup").mkdir()

    # The leader looks for stalled jobs every five seconds.
    time.sleep(15)
    host.berth("operator", "snapshot", "save", "backup/cluster.backup", "--logs", "backup/logs")
    shutil.copytree(ROOT / "server/keys", ROOT / "backup/keys")
    write(
        ROOT / "backup/view.json",
        json.dumps(views.view(host, "operator snapshot inspect backup/cluster.backup")),
    )

    write(ROOT / "views.json", json.dumps(views.record(host)))
    basics.start_last_attempts(host)
    basics.crash(host)
    take_snapshot(host)
    write(ROOT / "time", f"{datetime.fromtimestamp(host.now(), UTC):%Y-%m-%dT%H:%M:%SZ}\n")
    archive(output / "host.tar.zst", ".")


def record_manual(host: Host, source: Path, output: Path) -> None:
    host.found(f"{dates.MONDAY}T01:00")
    host.kill("agent")
    write(output / "guides.json", json.dumps(guides.record(host, source), indent=1) + "\n")

    (output / "frames").mkdir(exist_ok=True)
    script = [sys.executable, "-B", str(SOURCES / "project/frames.py"), str(output / "frames")]
    subprocess.run(script, env={"PYTHONPATH": str(source / "sdk/python/src")}, check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory with the released programs")
    parser.add_argument("output", type=Path, help="tests/releases/COMMIT/cluster")
    parser.add_argument("--manual", type=Path, metavar="SOURCE", help="record this checkout's manual instead")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()

    if not arguments.isolated:
        os.execvp(
            "unshare", ["unshare", "--mount", "--net", "--uts", sys.executable, *sys.argv, "--isolated"]
        )

    os.umask(0o022)
    output = arguments.output.resolve()
    output.mkdir(parents=True, exist_ok=True)
    scratch = Path(tempfile.mkdtemp(prefix="berth-corpus-"))
    scratch.chmod(0o755)
    isolate = [SOURCES / "isolate.sh", scratch, arguments.programs, os.environ["BERTH_TEST_UV"]]
    subprocess.run(isolate, check=True)

    # With a boot ID of its own, no later agent takes a recorded process ID for one of its host.
    write(Path("/run/boot_id"), BOOT_ID)
    subprocess.run(["mount", "--bind", "/run/boot_id", "/proc/sys/kernel/random/boot_id"], check=True)
    threading.Thread(target=HTTPServer(("127.0.0.1", 7099), Receiver).serve_forever, daemon=True).start()

    host = Host()
    try:
        if arguments.manual:
            record_manual(host, arguments.manual, output)
        else:
            record(host, output)
    finally:
        host.power_off()
        shutil.copytree(LOGS, scratch / "logs")
        print(f"the files and the daemons' logs are in {scratch}")


if __name__ == "__main__":
    main()

"""Runs the released server, agent and CLI in the namespaces of isolate.sh."""

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

Json = dict[str, Any]

SOURCES = Path(__file__).resolve().parent
ROOT = Path("/srv")
DATA = ROOT / "data"
CONFIG = ROOT / "etc/berth.toml"
LOGS = Path("/run/logs")
CGROUP = "berth-corpus"
ENVIRONMENT = {"PATH": "/opt/berth:/opt/uv:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/srv/home"}
CHANNELS = """\
[ops]
kind = "webhook"
url = "http://127.0.0.1:7099/ops"
private = true
"""


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.3)


def write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


class Host:
    def __init__(self) -> None:
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        self.offset = 0
        self.takes_snapshots = False

        for step in (0, 1):
            flags = ["-shared", "-fPIC", f"-DSTEP={step}", "-o", f"/run/cpu_time_{step}.so"]
            subprocess.run(["cc", *flags, SOURCES / "cpu_time.c"], check=True)
        LOGS.mkdir()
        (ROOT / "home").mkdir()
        write(CONFIG, (SOURCES / "berth.toml").read_text())
        write(ROOT / "etc/channels.toml", CHANNELS, 0o600)
        write(DATA / "ran", "", 0o666)
        DATA.chmod(0o777)

    def now(self) -> float:
        return time.time() + self.offset

    def set_clock(self, to: str) -> None:
        self.offset = int(datetime.fromisoformat(f"{to}+00:00").timestamp() - time.time()) + 1
        Path("/etc/berth-clock/offset").write_text(str(self.offset))

    def found(self, at: str) -> None:
        self.set_clock(at)
        self.berth("operator", "init", "etc/secrets")
        self.start("server")
        self.start("agent")

        token = (ROOT / "etc/secrets/operator.token").read_text()
        login = ["login", "--server", "127.0.0.1:7070", "--name", "corpus"]
        wait_until("the login", lambda: self.run(*login, stdin=token).returncode == 0)
        self.wait_for_node()

    def skip_to(self, at: str) -> None:
        """Restarts the daemons at a later time, because a running server ignores a jump of its clock."""
        print(at, flush=True)
        self.kill("agent")
        self.kill("server")
        self.set_clock(at)
        self.start("server")
        self.start("agent")
        self.wait_for_node()
        self.settle()

        # The leader looks for stalled jobs every five seconds.
        time.sleep(3)

    def start(self, role: str) -> None:
        with (LOGS / role).open("a") as log:
            command = ["berth", role, "--config", str(CONFIG)]
            variables = {**ENVIRONMENT, "BERTH_AGENT_CGROUP": CGROUP}
            if role == "server":
                variables["LD_PRELOAD"] = f"/run/cpu_time_{int(self.takes_snapshots)}.so"
            self.daemons[role] = subprocess.Popen(command, env=variables, cwd=ROOT, stdout=log, stderr=log)

    def kill(self, role: str) -> None:
        daemon = self.daemons.pop(role)
        daemon.send_signal(signal.SIGSTOP)
        tasks = Path(f"/proc/{daemon.pid}/task").iterdir()
        children = [int(pid) for task in tasks for pid in (task / "children").read_text().split()]
        daemon.kill()
        daemon.wait()

        # The server's indexer would still write to its directory. The agent's shims must survive.
        if role == "server":
            for pid in children:
                os.kill(pid, signal.SIGKILL)

    def power_off(self) -> None:
        """Kills the daemons, and then the shims and tasks, which are all in this UTS namespace."""
        for role in list(self.daemons):
            self.kill(role)

        own = os.readlink("/proc/self/ns/uts")
        for process in Path("/proc").glob("[0-9]*"):
            try:
                is_shim = os.readlink(process / "ns/uts") == own and int(process.name) != os.getpid()
                if is_shim or CGROUP in (process / "cgroup").read_text():
                    os.kill(int(process.name), signal.SIGKILL)
            except (FileNotFoundError, ProcessLookupError, PermissionError):
                continue

        time.sleep(1)
        for root in [*Path("/sys/fs/cgroup").glob(CGROUP), *Path("/sys/fs/cgroup").glob(f"*/{CGROUP}")]:
            for directory, _, _ in os.walk(root, topdown=False):
                os.rmdir(directory)

    def wait_for_node(self) -> None:
        wait_until("the node", lambda: '"ready"' in self.run("node", "list", "-o", "json").stdout)

    def settle(self) -> None:
        """Waits until no task has started or ended for some seconds."""
        journal = ROOT / "agent/attempts.log"
        last = (-1, 0.0)

        def is_quiet() -> bool:
            nonlocal last
            size = journal.stat().st_size if journal.exists() else 0
            if size != last[0]:
                last = (size, time.monotonic())
            return time.monotonic() - last[1] > 3

        wait_until("the tasks", is_quiet)

    def run(self, *arguments: str, stdin: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
        command = ["timeout", "120", "berth", *arguments]
        environment = {**ENVIRONMENT, **variables}
        return subprocess.run(command, env=environment, cwd=ROOT, input=stdin, capture_output=True, text=True)

    def berth(self, *arguments: str, stdin: str = "", code: int = 0, **variables: str) -> str:
        done = self.run(*arguments, stdin=stdin, **variables)
        with (LOGS / "commands").open("a") as log:
            log.write(f"$ berth {' '.join(arguments)}\n{done.stdout}{done.stderr}")
        assert done.returncode == code, (
            f"{arguments}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
        )
        return done.stdout

    def json(self, *arguments: str) -> Any:
        return json.loads(self.berth(*arguments, "-o", "json"))

    def apply(self, tenant: str, *jobs: Json) -> None:
        directory = ROOT / "specs"
        shutil.rmtree(directory, ignore_errors=True)
        for number, spec in enumerate(jobs):
            document = {"apiVersion": "berth/v1", "kind": "Job", "tenant": tenant, **spec}
            write(directory / f"{number:03}-{spec['name']}.yaml", json.dumps(document, indent=1))
        self.berth("job", "apply", str(directory))

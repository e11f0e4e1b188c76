"""Three real servers with TLS, and one agent, in a temporary directory."""

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import berth

ROOT = Path(__file__).parents[3]
TIMEOUT_S = 60
# No test reaches these by accident. A tenant without limits would skip the quota checks.
LIMITS = "cpu=1000,memory=10Ti"
# Run the agent unprivileged, so that it leaves no cgroups or networks behind.
NOBODY = 65534 if os.geteuid() == 0 else None


def wait_until(what: str, probe: Callable[[], object]) -> None:
    end = time.monotonic() + TIMEOUT_S
    while not probe():
        assert time.monotonic() < end, f"timed out waiting for {what}"
        time.sleep(0.05)


def _reserve_ports() -> Iterator[int]:
    """Reserves blocks of ports by listening on the first of each, as tests/support does."""
    reservations = []
    for first in range(10_000, 30_000, 100):
        with suppress(OSError):
            reservations.append(socket.create_server(("127.0.0.1", first)))
            yield from range(first + 1, first + 100)


_ports = _reserve_ports()


def free_address() -> str:
    while True:
        with suppress(OSError), socket.create_server(("127.0.0.1", port := next(_ports))):
            return f"127.0.0.1:{port}"


def write(directory: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(textwrap.dedent(text))
    return directory


def other_python(version: str) -> str:
    """Returns the `OLDEST` or the `NEWEST` interpreter that can apply a job and run its tasks."""
    return os.environ.get(f"BERTH_TEST_{version}_PYTHON") or pytest.skip("run `cargo xtask setup python`")


def fake(**settings: object) -> dict[str, Any]:
    """Returns the field of the executor for tests, which the SDK's types leave out."""
    return {"fake": settings}


def shell(name: str, script: str, **fields: Any) -> berth.Job:
    """A job with one task, `work`."""
    job = berth.Job(name)
    job.add("work", exec={"command": ["sh", "-c", script]}, **fields)
    return job


class Cluster:
    def __init__(self) -> None:
        self.dir = Path(tempfile.mkdtemp(prefix="berth-python-"))
        self.dir.chmod(0o777)
        # Other users may not have access to the target directory.
        self.program = shutil.copy(Path(os.environ["BERTH_TEST_PROGRAMS"], "berth"), self.dir)
        shutil.copy(Path(os.environ["BERTH_TEST_PROGRAMS"], "berth-transfer"), self.dir)
        if uv := os.environ.get("BERTH_TEST_UV"):
            shutil.copy(Path(uv, "uv"), self.dir)
        self.servers = [free_address() for _ in range(3)]
        self.socket = f"unix:{self.dir}/0.sock"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._peers = [free_address() for _ in self.servers]
        self._env = {"PATH": os.pathsep.join([str(self.dir), os.environ["PATH"]]), "HOME": str(self.dir)}

    def start(self) -> None:
        self.start_server(self.servers[0])
        for address in self.servers[1:]:
            self.start_server(address, BERTH_SERVER_JOIN=self.berth("operator join-token server")["join"])
        self.start_agent()
        wait_until("the node", lambda: self.berth("node list")["nodes"])
        self.berth(f"tenant apply company --limit {LIMITS}")
        self.berth(f"tenant apply acme --parent company --limit {LIMITS}")
        self.token: str = self.berth("token create acme/ann --role submitter")["token"]

    def start_agent(self, name: str = "node", *options: str) -> None:
        settings = {
            "BERTH_AGENT_JOIN": self.berth("operator join-token agent")["join"],
            "BERTH_AGENT_EXECUTORS": "exec,fake",
            "BERTH_AGENT_CPU": "16",
            "BERTH_AGENT_MEMORY": "64Gi",
            "BERTH_POLICY_NO_SANDBOX": "true",
            "BERTH_POLICY_HOST_NETWORK": "true",
            "BERTH_POLICY_WRITABLE_PATHS": str(self.dir),
        }
        line = f"agent --name {name} --data-dir {self.dir}/{name} {' '.join(options)}"
        self._start("agent" if name == "node" else name, line, settings, NOBODY)

    def start_server(self, address: str, **env: str) -> None:
        number = self.servers.index(address)
        ports = f"--listen {address} --peer-listen {self._peers[number]} --ui-listen 127.0.0.1:0"
        self._start(address, f"server {ports} --data-dir {number} --socket {self.dir}/{number}.sock", env)

    def _start(self, name: str, line: str, env: dict[str, str], user: int | None = None) -> None:
        command, log = [self.program, *line.split(), "--metrics-listen=127.0.0.1:0"], self.dir / f"{name}.log"
        with log.open("w") as file:
            self.processes[name] = process = subprocess.Popen(
                command, cwd=self.dir, env=self._env | env, stdout=file, stderr=file, user=user, group=user
            )
        wait_until(
            name, lambda: re.search("(server|agent) started", log.read_text()) or process.poll() is not None
        )
        assert process.poll() is None, log.read_text()

    def berth(self, line: str, stdin: bytes = b"") -> Any:
        """Runs a CLI command as an operator on the first server, and returns its JSON output."""
        command = [self.program, *line.split(), "--server", self.socket, "-o", "json"]
        return json.loads(subprocess.check_output(command, env=self._env, input=stdin))

    def run_in(self, directory: Path, *command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command as a user who has `berth` and the SDK, and is logged in. Merges its outputs."""
        path = os.pathsep.join([str(self.dir), os.path.dirname(sys.executable), os.environ["PATH"]])
        env = {**os.environ, "PATH": path, "BERTH_SERVER": ",".join(self.servers), "BERTH_TOKEN": self.token}
        return subprocess.run(
            command, cwd=directory, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )

    def check(self, directory: Path, line: str, *expected: str, succeeds: bool = True) -> str:
        """Runs a command line with `run_in`, and checks its exit status and parts of its output."""
        process = self.run_in(directory, *shlex.split(line))
        assert (process.returncode == 0) == succeeds, process.stdout
        assert all(text in process.stdout for text in expected), process.stdout
        return process.stdout

    def leader_first(self) -> list[str]:
        """Waits until all servers are voters, and returns their addresses with the leader first."""
        members: list[dict[str, Any]] = []

        def are_all_voters() -> bool:
            members[:] = sorted(
                self.berth("operator members")["members"], key=lambda member: member["role"] != "leader"
            )
            # A server publishes its address some time after it has joined.
            roles = [member["role"] for member in members if member["client_address"]]
            return roles == ["leader", "voter", "voter"]

        wait_until("three members", are_all_voters)
        return [member["client_address"].removeprefix("http://") for member in members]

    def gate(self, name: str) -> str:
        """Returns a shell command that blocks until the test opens the gate or ends."""
        return f"while [ -d {self.dir} -a ! -e {self.dir / name} ]; do sleep 0.1; done"

    def open(self, name: str) -> None:
        (self.dir / name).touch()

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes.pop(name).wait()

    def stop(self) -> None:
        for name in list(self.processes):
            self.kill(name)
        shutil.rmtree(self.dir, ignore_errors=True)

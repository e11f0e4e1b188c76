"""Records a part of the corpus, which is an archive of what a release has stored, and the steps that use it.

A recording has two phases. In the first, the release makes its backups, copies or loads. `freeze` then
archives the result, and unpacks it again as the tests do. In the second phase, the release continues from
there, and each `step` notes its results, which later builds must reproduce.
"""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

from .servers import AZURE_KEY, PORTS, Server, account_sas, wait_until

Json = dict[str, Any]

ROOT = Path("/srv")
SOURCES = Path(__file__).resolve().parent
ENVIRONMENT = {"PATH": f"{ROOT}/bin:/usr/local/bin:/usr/bin:/bin", "BERTH_NODE": "corpus"}
BACKUP_KEY = bytes(range(32)).hex()
TAR = "tar --format=posix --numeric-owner --xattrs --xattrs-include='*'"


@dataclass(frozen=True)
class Release:
    programs: Path
    output: Path
    has_format_1: bool


@dataclass(frozen=True)
class Task:
    """What `berth-transfer` is given: a document, and the variables of its run."""

    document: Json
    environment: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Result:
    outputs: list[str]
    listing: list[Json]
    log: str


def transfer(source: str, to: str, options: Json | None = None, **attempt: object) -> Task:
    return Task({"transfer": {"from": source, "to": to, "options": options or {}, "attempt": attempt}})


def in_run(task: Task, job: str, run: int, **variables: str) -> Task:
    """Returns a task with the variables that it has in a run of a job."""
    environment = {
        "BERTH_TENANT": "acme",
        "BERTH_JOB": job,
        "BERTH_TASK": "main",
        "BERTH_TASK_INDEX": "0",
        "BERTH_RUN_ID": f"01jgf0{run:020}",
        "BERTH_ATTEMPT": "1",
    }
    return Task(task.document, {**environment, **task.environment, **variables})


class Part:
    def __init__(self, release: Release, name: str, host: str = "", servers: Sequence[str] = ()) -> None:
        self.release = release
        self.name = name
        self.host = host
        self.kinds = list(servers)
        self.servers: list[Server] = []
        self.setup = ""
        self.steps: list[Json] = []

    def __enter__(self) -> Self:
        self.write("spec/encryption_key", BACKUP_KEY + "\n")
        self.write("spec/mask_key", "the key of the masks\n")
        self._connect()

        (ROOT / "bin").mkdir()
        shutil.copy(SOURCES / "service.py", ROOT / "bin")
        for name in ("berth-connect", "berth-connect-log"):
            shutil.copy(SOURCES / "connector.py", ROOT / "bin" / name)
        self._start()
        return self

    def __exit__(self, error: object, *_: object) -> None:
        self._stop()
        if error is None:
            servers = {kind: PORTS[kind] for kind in self.kinds}
            part = {"host": self.host, "servers": servers, "setup": self.setup, "steps": self.steps}
            (self.release.output / f"{self.name}.json").write_text(json.dumps(part, indent=1) + "\n")

    def _connect(self) -> None:
        address = {kind: f"{self.host}:{port}" for kind, port in PORTS.items()}
        connections = {
            "pg": f"kind=pg\nendpoint={address['postgres']}/postgres\naccount=postgres\n\n",
            "mysql": f"kind=mysql\nendpoint={address['mariadb']}/shop\naccount=root\n\n",
            "lake": f"kind=az\naccount=acme\nendpoint=http://{address['blob']}/acme\n\n{AZURE_KEY}\n",
            "queues": f"kind=azqueue\naccount=acme\nendpoint=http://{address['queue']}/acme\n\n{AZURE_KEY}\n",
            "log": "kind=connector\nprogram=log\n\n",
            "broker": f"kind=kafka\nendpoint={self.host}:6106\nauth=anonymous\n\n",
        }
        for name, text in connections.items():
            self.write(f"spec/{name}.connection", text)

    def _start(self) -> None:
        # The program looks for connectors next to itself.
        shutil.copy(self.release.programs / "berth-transfer", ROOT / "bin")
        for kind in self.kinds:
            self.servers.append(Server(kind, self.host, ROOT))

    def _stop(self) -> None:
        while self.servers:
            self.servers.pop().stop()

    def write(self, path: str, content: str | bytes) -> None:
        file = ROOT / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content.encode() if isinstance(content, str) else content)

    def sh(self, script: str) -> str:
        """Runs a script with the functions of clients.sh, and returns what it prints."""
        postgres = os.environ["BERTH_TEST_POSTGRES"]
        variables = {**ENVIRONMENT, "HOST": self.host, "SAS": account_sas(), "BERTH_TEST_POSTGRES": postgres}
        command = ["bash", "-c", (SOURCES / "clients.sh").read_text() + script]
        done = subprocess.run(command, cwd=ROOT, env=variables, stdin=subprocess.DEVNULL, capture_output=True)
        assert done.returncode == 0, f"{script}\n{done.stderr!r}"
        return done.stdout.decode()

    def cp(self, *arguments: str, **variables: str) -> str:
        """Runs `berth cp`, and returns the name of the generation that it has written, if any."""
        command = [str(self.release.programs / "berth"), "cp", "-o", "json", *arguments]
        environment = {"PATH": ENVIRONMENT["PATH"], "HOME": str(ROOT), **variables}
        printed = subprocess.run(
            command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, check=True
        ).stdout
        return str(json.loads(printed).get("generation", ""))

    def _spawn(self, task: Task, wrapper: Sequence[str] = ()) -> subprocess.Popen[str]:
        document = json.loads(json.dumps(task.document))
        if self.release.has_format_1:
            document["transfer"]["attempt"].pop("backup", None)
        self.write("spec/task.json", json.dumps(document))
        self.write("outputs", "")

        command = [*wrapper, f"{ROOT}/bin/berth-transfer", f"{ROOT}/spec"]
        variables = {**ENVIRONMENT, "BERTH_OUTPUT": f"{ROOT}/outputs", **task.environment}
        pipe = subprocess.PIPE
        return subprocess.Popen(command, cwd=ROOT, env=variables, stdout=pipe, stderr=pipe, text=True)

    def run(self, task: Task, code: int = 0, wrapper: Sequence[str] = ()) -> Result:
        process = self._spawn(task, wrapper)
        printed, log = process.communicate()
        assert process.returncode == code, f"{task}\nexit code {process.returncode}: {log}"
        listing = [json.loads(line) for line in printed.splitlines()]
        return Result((ROOT / "outputs").read_text().splitlines(), listing, log)

    def interrupt(self, task: Task, when: Callable[[], object], how: int = signal.SIGKILL) -> None:
        process = self._spawn(task)
        wait_until(lambda: process.poll() is not None or when())
        assert process.poll() is None, f"{task} has ended: {process.communicate()}"
        process.send_signal(how)
        process.communicate()

    def archive(self) -> Path:
        archive = self.release.output / f"{self.name}.tar.zst"
        self.sh(f"""
            rm -f bin/berth-transfer outputs spec/task.json
            {TAR} --sort=name --sparse --pax-option=delete=atime,delete=ctime -c . |
                zstd -qf -15 --long -o '{archive}'
        """)
        return archive

    def freeze(self, setup: str = "") -> None:
        """Archives the directory, and unpacks it for new servers. `setup` fills the databases again."""
        self._stop()
        self.sh(f"find . -mindepth 1 -delete; zstd -dc '{self.archive()}' | {TAR} -xp")

        self._start()
        self.setup = setup
        self.sh(setup)

    def step(
        self,
        about: str,
        task: Task,
        *,
        prepare: str = "",
        code: int = 0,
        outputs: Sequence[str] = (),
        log: str = "",
        check: str = "",
        found: str | None = None,
        max_traffic: int | None = None,
    ) -> str:
        """Runs a task between the scripts `prepare` and `check`, and returns what `check` prints.

        `outputs` has lines that the task must write, or names whose values the release decides.
        `max_traffic` limits the bytes that later builds may exchange with the servers.
        """
        self.sh(prepare)
        result = self.run(task, code)
        printed = self.sh(check)

        lines = [line for line in result.outputs if line in outputs or line.split("=")[0] in outputs]
        assert len(lines) >= len(outputs) and log in result.log, f"{about}: {result}"
        assert found in (None, printed), f"{about}: found\n{printed}instead of\n{found}"

        step = {"prepare": prepare, "code": code, "outputs": lines, "listing": result.listing, "log": log}
        self.expect(about, task, **step, check=check, found=printed, max_traffic=max_traffic)
        return printed

    def expect(self, about: str, task: Task, **results: object) -> None:
        """Adds a step without running it."""
        self.steps.append({"about": about, **asdict(task), **{k: v for k, v in results.items() if v}})

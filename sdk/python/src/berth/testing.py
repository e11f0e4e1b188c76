"""A pytest plugin that runs jobs on a temporary cluster. Installing the SDK activates it.

def test_total(berth_run):
    assert berth_run(orders, rows=5)["total"] == 15
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

import berth

from . import _context

_TIMEOUT_S = 60
_LOG_LINES = 50


class Results(Mapping[str, Any]):
    """The return values of a run's functions by task name. A skipped task is absent."""

    def __init__(self, client: berth.Client, run: berth.Run) -> None:
        self._client = client
        self.run = run

    def __getitem__(self, task: str) -> Any:
        try:
            return self._client.result(self.run, task, allow_pickle=True)
        except berth.NotFound as error:
            raise KeyError(str(error)) from None

    def __iter__(self) -> Iterator[str]:
        return (step.name for step in self.run.view.steps if step.name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __repr__(self) -> str:
        return repr(dict(self))


@pytest.fixture(scope="session")
def berth_server(pytestconfig: pytest.Config) -> Iterator[str]:
    """Starts `berth dev` from `$BERTH_PROGRAM`, the PATH or the virtual environment. Returns its address."""
    # The wheel installs the program in the SDK's own environment, which may not be activated.
    search_path = os.pathsep.join([*os.get_exec_path(), os.path.dirname(sys.executable)])
    if not (program := shutil.which(os.environ.get("BERTH_PROGRAM", "berth"), path=search_path)):
        pytest.fail("cannot find the `berth` program; add it to PATH, or set BERTH_PROGRAM", pytrace=False)

    # pytest's own directories can be too long for a socket's path.
    with tempfile.TemporaryDirectory(prefix="berth-") as directory:
        socket = Path(directory, "server.sock")
        log = Path(directory, "log")
        command = [os.path.abspath(program), "dev", "--listen=127.0.0.1:0", f"--socket={socket}"]
        with log.open("w") as file:
            process = subprocess.Popen(command, cwd=pytestconfig.rootpath, stdout=file, stderr=file)

        try:
            deadline = time.monotonic() + _TIMEOUT_S
            while "berth dev is running" not in log.read_text():
                if process.poll() is not None or time.monotonic() > deadline:
                    pytest.fail(f"cannot start `berth dev`:\n{log.read_text()}", pytrace=False)
                time.sleep(0.05)
            yield f"unix:{socket}"
        finally:
            process.terminate()
            process.wait(_TIMEOUT_S)


@pytest.fixture
def berth_client(berth_server: str) -> Iterator[berth.Client]:
    """A client of the temporary cluster. Override this fixture to test on another cluster."""
    with pytest.MonkeyPatch.context() as environment:
        for name in ["BERTH_TOKEN", "BERTH_CONTEXT", "BERTH_TENANT"]:
            environment.delenv(name, raising=False)
        client = berth.Client(berth_server, timeout=_TIMEOUT_S)
    with client:
        yield client


@pytest.fixture
def berth_vars(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The test's tenant variables. A direct call of a task sees them, and `berth_run` sets them."""
    variables: dict[str, str] = {}
    monkeypatch.setattr(_context, "variables", variables)
    return variables


@pytest.fixture
def berth_run(berth_client: berth.Client, berth_vars: dict[str, str]) -> Callable[..., Results]:
    """Runs a job with keyword arguments as its parameters. Adds the failed tasks' logs to `RunFailed`.

    A run continues from the job's previous success, even if an earlier test has started that.
    """

    def run(job: berth.Job | berth.Spec, /, **params: object) -> Results:
        __tracebackhide__ = True
        for name, value in berth_vars.items():
            berth_client.set_variable(name, value)

        finished = berth_client.wait(berth_client.start(job, params, force=True), check=False)
        if finished.status in ("succeeded", "skipped"):
            return Results(berth_client, finished)

        error = berth.RunFailed(finished)
        for step in finished.view.steps:
            if step.HasField("first_failure"):
                last_lines = deque(berth_client.logs(finished, step.name), maxlen=_LOG_LINES)
                error.add_note("\n".join(map(str, last_lines)))
        raise error

    return run

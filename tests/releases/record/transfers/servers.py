"""The servers of a part. Their addresses are fixed, because stored digests cover them."""

import base64
import hashlib
import hmac
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

PORTS = {"postgres": 6101, "mariadb": 6102, "blob": 6103, "queue": 6104, "http": 6105}
AZURE_KEY = base64.b64encode(b"the key of acme").decode()
TIMEOUT_S = 180


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(condition)
        time.sleep(0.05)


def account_sas() -> str:
    permissions, expiry, version = "rwdlacuptf", "2099-01-01T00:00:00Z", "2021-12-02"
    fields = f"acme\n{permissions}\nbqt\nsco\n\n{expiry}\n\n\n{version}\n\n"
    signature = base64.b64encode(hmac.digest(base64.b64decode(AZURE_KEY), fields.encode(), hashlib.sha256))
    return f"ss=bqt&srt=sco&sp={permissions}&sv={version}&se={expiry}&sig={quote(signature, safe='')}"


class Server:
    """A running server. A database starts empty, and the others keep their data below `root`."""

    def __init__(self, kind: str, host: str, root: Path) -> None:
        self.home = tempfile.mkdtemp()
        port = PORTS[kind]
        user = {"postgres": "postgres", "mariadb": "nobody"}.get(kind, "root")
        shutil.chown(self.home, user)

        environment = {**os.environ, "AZURITE_ACCOUNTS": f"acme:{AZURE_KEY}"}
        command = self._prepare(kind, host, port, root)
        self.stop_signal = signal.SIGTERM if kind in ("mariadb", "http") else signal.SIGINT
        self.process = subprocess.Popen(
            command, user=user, cwd=root, env=environment, stdout=subprocess.DEVNULL
        )

        def is_listening() -> bool:
            assert self.process.poll() is None, f"{command} has ended"
            with socket.socket() as probe:
                return probe.connect_ex((host, port)) == 0

        wait_until(is_listening)

    def _prepare(self, kind: str, host: str, port: int, root: Path) -> list[str]:
        if kind == "postgres":
            programs = os.environ["BERTH_TEST_POSTGRES"]
            init = [f"{programs}/initdb", "-D", self.home, "-A", "trust", "-E", "UTF8", "--locale=C", "-N"]
            subprocess.run(init, user="postgres", cwd=self.home, check=True, capture_output=True)
            settings = ["-h", host, "-p", str(port), "-k", "", "-F", "--log_min_messages=panic"]
            return [f"{programs}/postgres", "-D", self.home, *settings]

        if kind == "mariadb":
            paths = ["--no-defaults", f"--datadir={self.home}", f"--tmpdir={self.home}"]
            init = [
                "mariadb-install-db",
                *paths,
                "--auth-root-authentication-method=normal",
                "--skip-test-db",
            ]
            subprocess.run(init, user="nobody", cwd=self.home, check=True, capture_output=True)
            Path(self.home, "init.sql").write_text("CREATE DATABASE shop;\n")
            settings = [f"--bind-address={host}", f"--port={port}", f"--socket={self.home}/socket"]
            settings += [
                "--skip-name-resolve",
                f"--init-file={self.home}/init.sql",
                "--log-error=log",
                "--log-warnings=0",
            ]
            return [os.environ["BERTH_TEST_MARIADB"], *paths, *settings]

        if kind == "http":
            return ["python3", f"{root}/bin/service.py", host, str(port)]

        (root / kind).mkdir(exist_ok=True)
        program = Path(os.environ["BERTH_TEST_AZURITE"]).with_name(f"azurite-{kind}")
        settings = [f"--{kind}Host", host, f"--{kind}Port", str(port), "--location", str(root / kind)]
        return [str(program), "--silent", "--skipApiVersionCheck", "--disableTelemetry", *settings]

    def stop(self) -> None:
        self.process.send_signal(self.stop_signal)
        self.process.wait()
        shutil.rmtree(self.home)

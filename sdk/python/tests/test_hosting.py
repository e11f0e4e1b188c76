"""Follows the guide to hosting customers, with nothing but `berth dev`."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import NOBODY, ROOT, TIMEOUT_S, wait_until
from guide import blocks

GUIDE = "hosting.md"
EXAMPLE = ROOT / "examples/hosting"


@pytest.fixture
def reader_env() -> Iterator[dict[str, str]]:
    """Starts `berth dev`, and yields the environment of a terminal that is connected to it."""
    with tempfile.TemporaryDirectory(prefix="berth-hosting-") as home:
        os.chmod(home, 0o777)
        program = shutil.copy(Path(os.environ["BERTH_TEST_PROGRAMS"], "berth"), home)
        command = [program, "dev", "--listen", "127.0.0.1:0", "--socket", f"{home}/dev.sock"]
        env = {"PATH": os.defpath, "HOME": home, "TMPDIR": home}
        log = Path(home, "dev.log")
        with log.open("w") as file:
            dev = subprocess.Popen(command, cwd=home, env=env, stderr=file, user=NOBODY, group=NOBODY)

        try:
            wait_until("the banner", lambda: "/metrics" in log.read_text() or dev.poll() is not None)
            assert dev.poll() is None, log.read_text()
            path = os.pathsep.join([home, os.path.dirname(sys.executable), os.environ["PATH"]])
            yield {**os.environ, "PATH": path, "BERTH_SERVER": f"unix:{home}/dev.sock"}
        finally:
            dev.terminate()
            dev.wait()


def test_commands_print_the_documented_output(reader_env: dict[str, str]) -> None:
    # A step is a `$ command` line and the output below it. All steps share one shell, and each is followed by
    # a marker with its exit code, such as `@@0`, at which the transcript is split.
    steps = re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", "".join(blocks("console", GUIDE)), re.M)
    script = "".join(f"{command}\necho @@$?\n" for command, _ in steps)
    shell = ["timeout", str(2 * TIMEOUT_S), "bash", "-c", f"exec 2>&1\n{script}"]
    transcript = subprocess.run(shell, cwd=EXAMPLE, env=reader_env, text=True, capture_output=True).stdout
    results = re.findall(r"(.*?)@@(\d+)\n", transcript, re.S)
    assert len(results) == len(steps), transcript

    # The documented lines must appear in order, and `…` matches any text.
    for (command, expected), (printed, code) in zip(steps, results, strict=True):
        assert code == (command.partition("# exit code ")[2] or "0"), f"{command}\n{printed}"
        parts = [part.strip() for part in re.split(r"[\n…]", expected) if part.strip()]
        assert re.search(".*".join(map(re.escape, parts)), printed, re.S), f"{command}\n{printed}"

    before, after = re.findall(r"customers--acme: (\S+) core-seconds", transcript)
    assert float(before) == float(after) > 0


def test_excerpts_are_from_the_backend() -> None:
    for excerpt in blocks("python", GUIDE):
        assert textwrap.indent(excerpt, "    ") in (EXAMPLE / "backend.py").read_text()


def test_extractor_omits_nothing_silently(tmp_path: Path) -> None:
    command = [sys.executable, str(EXAMPLE / "extract.py"), str(tmp_path)]
    (tmp_path / "logo.png").touch()
    assert subprocess.run(command, capture_output=True).returncode == 1

    # One file is not UTF-8. The other has 100,000 characters, which must be split into lines below 64 KiB.
    (tmp_path / "sub").mkdir()
    (tmp_path / "a.htm").write_text("café", "latin-1")
    (tmp_path / "sub/B.HTML").write_text("interface " * 10_000)
    result = subprocess.run(command, text=True, capture_output=True, check=True)

    first, *rest = result.stdout.splitlines()
    assert first == "a.htm: café"
    assert all(line.startswith("sub/B.HTML: ") and len(line) < 65_536 for line in rest)
    assert result.stdout.count("interface") == 10_000
    assert "skipped logo.png" in result.stderr and "a.htm is not UTF-8" in result.stderr

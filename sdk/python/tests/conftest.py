from collections.abc import Iterator

import pytest
from cluster import Cluster

import berth


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Reports skipped tests in the form that `cargo xtask test` counts."""
    for report in terminalreporter.stats.get("skipped", []):
        terminalreporter.write_line(f"SKIPPED: {report.nodeid}")


@pytest.fixture(autouse=True)
def no_settings(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Isolates the tests from the user's own cluster configuration."""
    for name in ["SERVER", "TOKEN", "CONTEXT", "TENANT", "CA_FILE"]:
        monkeypatch.delenv(f"BERTH_{name}", raising=False)
    for name in ["XDG_CONFIG_HOME", "XDG_CACHE_HOME"]:
        monkeypatch.setenv(name, str(tmp_path_factory.mktemp("home")))
    monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path_factory.getbasetemp() / "uv"))


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def client(cluster: Cluster) -> Iterator[berth.Client]:
    with berth.Client(cluster.servers, token=cluster.token, timeout=60) as client:
        yield client


@pytest.fixture
def operator(cluster: Cluster) -> Iterator[berth.Client]:
    with berth.Client(cluster.socket, timeout=60) as client:
        yield client

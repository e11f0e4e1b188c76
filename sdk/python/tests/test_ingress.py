"""The client behind nginx, which terminates TLS and is configured as the guide says."""

import hashlib
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import ROOT, Cluster, free_address, shell, wait_until

import berth


@pytest.fixture(scope="module")
def ingress(cluster: Cluster) -> Iterator[str]:
    """The address of nginx. Its CA is `ingress-ca.pem` in the cluster's directory."""
    ca = subprocess.check_output([cluster.program, "ca", "--server", cluster.socket])
    (cluster.dir / "berth-ca.pem").write_bytes(ca)
    port, ui_port = (free_address().split(":")[1] for _ in range(2))

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(port))) == 0

    arguments = [str(cluster.dir), port, ui_port, " ".join(cluster.servers), free_address()]
    with subprocess.Popen([ROOT / "tests/ingress/nginx.sh", *arguments]) as nginx:
        try:
            wait_until("nginx", is_listening)
            yield f"https://localhost:{port}"
        finally:
            nginx.kill()


def test_trusts_the_ingress_only_by_choice(
    cluster: Cluster, ingress: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca_file = cluster.dir / "ingress-ca.pem"
    for address, trusted, message in [
        (ingress.removeprefix("https://"), ca_file, "token's cluster"),
        (ingress, None, "certificate verify failed"),
        (ingress.replace("localhost", "127.0.0.1"), ca_file, "mismatch"),
    ]:
        client = berth.Client(address, token=cluster.token, ca_file=trusted, timeout=3)
        with client, pytest.raises(berth.Unavailable, match=message):
            list(client.jobs())

    monkeypatch.setenv("SSL_CERT_FILE", str(ca_file))
    with berth.Client(ingress, token=cluster.token, timeout=60) as client:
        list(client.jobs())


def test_uploads_and_follows_logs_across_the_loss_of_the_leader(
    cluster: Cluster, ingress: str, tmp_path: Path
) -> None:
    login = [cluster.program, "login", "--server", ingress, "--ca-file", str(cluster.dir / "ingress-ca.pem")]
    subprocess.run(login, input=cluster.token, text=True, check=True)
    data = os.urandom(5 << 20)
    (tmp_path / "data").write_bytes(data)

    with berth.Client(timeout=60) as client:
        upload = berth.Job("ingress-upload", upload=tmp_path)
        upload.add("work", exec={"command": ["sha256sum", "${spec.dir}/data"]})
        [line] = client.logs(client.run(upload))
        assert line.text.startswith(hashlib.sha256(data).hexdigest())

        run = client.start(shell("ingress-logs", f"echo one; {cluster.gate('ingress')}; echo two"))
        lines = client.logs(run, follow=True)
        assert next(lines).text == "one"
        leader = cluster.leader_first()[0]
        cluster.kill(leader)
        try:
            cluster.open("ingress")
            assert [line.text for line in lines] == ["two"]
            client.wait(run)
        finally:
            cluster.start_server(leader)

"""How a client finds its servers, authenticates to them, and verifies them.

A token has the form `SECRET.FINGERPRINT`. The fingerprint pins the cluster's CA: it is the first 32 hex
digits of the SHA-256 hash of the CA's certificate.
"""

import asyncio
import ssl
import subprocess
from hashlib import sha256
from pathlib import Path

import pytest
from cluster import Cluster, shell

import berth
from berth._config import Config, resolve


def test_cli_context_applies_only_to_its_servers(cluster: Cluster) -> None:
    login = [cluster.program, "login", "--server", ",".join(cluster.servers)]
    subprocess.run(login, input=cluster.token, text=True, check=True)
    assert berth.Client().apply(shell("context", "true")).job == "acme/context"
    for context in [None, "default"]:
        assert resolve("other:1", None, context) == Config(["other:1"], None)
    with pytest.raises(berth.ConfigError, match="context `absent` not found"):
        berth.Client(context="absent")


def test_socket_needs_no_token_but_port_does(cluster: Cluster) -> None:
    for socket in cluster.dir.glob("*.sock"):
        client = berth.Client(f"unix:{socket}")
        run = client.run(shell("local", "echo here"))
        assert (run.tenant, [line.text for line in client.logs(run)]) == ("default", ["here"])
    for token in [None, "berth_guessed." + cluster.token.split(".")[1]]:
        with pytest.raises(berth.Denied):
            berth.Client(cluster.servers, token=token).start("local")


@pytest.mark.parametrize(
    ("server", "token", "message"),
    [
        ("host", None, "HOST:7070"),
        ("https://host/berth", None, "https://HOST"),
        ("host:1", "berth_secret.12", "malformed"),
        ("host:1", "berth_secret", "encrypt"),
    ],
)
def test_rejects_invalid_settings_immediately(server: str, token: str | None, message: str) -> None:
    with pytest.raises(berth.ConfigError, match=message) as raised:
        berth.Client(server, token=token)
    assert "secret" not in str(raised.value)


def test_rejects_server_of_another_cluster(cluster: Cluster) -> None:
    token = f"{cluster.token.split('.')[0]}.{'0' * 32}"
    with pytest.raises(berth.Unavailable, match="does not belong"):
        berth.Client(cluster.servers, token=token, timeout=2).get("0")


def test_rejects_server_with_copied_ca_certificate(tmp_path: Path) -> None:
    def certificate(name: str) -> str:
        line = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN={name} -keyout {tmp_path}/key"
        return subprocess.check_output([*line.split(), "-addext", f"subjectAltName=DNS:{name}"], text=True)

    # The impostor presents the pinned CA certificate, which is public, behind a self-signed one. The
    # fingerprint matches, so only verifying the chain exposes it. The second call overwrites the key file.
    ca = certificate("ca")
    (tmp_path / "chain").write_text(certificate("server.berth.internal") + ca)
    impostor = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    impostor.load_cert_chain(tmp_path / "chain", tmp_path / "key")
    token = f"berth_secret.{sha256(ssl.PEM_cert_to_DER_cert(ca)).hexdigest()[:32]}"

    async def request() -> None:
        server = await asyncio.get_running_loop().create_server(
            asyncio.Protocol, "127.0.0.1", 0, ssl=impostor
        )
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with server, berth.AsyncClient(address, token=token, timeout=2) as client:
            await client.get("0")

    with pytest.raises(berth.Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
        asyncio.run(request())

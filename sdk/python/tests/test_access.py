"""How a client finds its servers, authenticates to them, and verifies them.

A token has the form `SECRET.FINGERPRINT`. The fingerprint pins the cluster's CA: it is the first 32 hex
digits of the SHA-256 hash of the CA's certificate.
"""

import asyncio
import ssl
import subprocess
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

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


@pytest.mark.parametrize("argument", ["servers", "token", "context", "tenant"])
def test_empty_setting_does_not_fall_back(argument: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BERTH_TOKEN", "berth_backend")
    settings: dict[str, Any] = {argument: ""}
    with pytest.raises(berth.ConfigError, match=argument):
        berth.Client(**settings)


@pytest.mark.parametrize(
    "call",
    [
        lambda client: list(client.jobs(selector="")),
        lambda client: list(client.jobs("")),
        lambda client: list(client.services(selector="")),
        lambda client: list(client.runs(selector="")),
        lambda client: list(client.runs("")),
        lambda client: list(client.runs("acme/")),
        lambda client: list(client.watch_runs("", all_tenants=True)),
        lambda client: list(client.usage("")),
        lambda client: list(client.tokens("")),
        lambda client: list(client.secrets("")),
        lambda client: list(client.logs("")),
        lambda client: list(client.logs("0", "")),
        lambda client: client.tasks("0", ""),
        lambda client: client.start("/job"),
        lambda client: client.create_token("/ci", "viewer"),
        lambda client: client.dismiss_dates("job", end=""),
        lambda client: client.set_secret("key", "value", tenant=""),
        lambda client: client.erase_tenant("acme", id=""),
    ],
)
def test_empty_argument_selects_nothing(call: Callable[[berth.Client], object]) -> None:
    # Nothing listens at this address, so a request would raise another error.
    with berth.Client("127.0.0.1:1", timeout=1) as client, pytest.raises(berth.Invalid):
        call(client)


def test_tenant_confines_the_client(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def job_of(tenant: str) -> berth.Job:
        job = berth.Job("work", tenant=tenant)
        job.add("work", exec={"command": ["true"]})
        return job

    cluster.berth("tenant apply saas")
    token = cluster.berth("token create saas/backend --role admin")["token"]
    with berth.Client(cluster.leader_first(), token=token) as backend:
        for name, parent in [("saas--a", "saas"), ("saas--b", "saas"), ("saas--a--team", "saas--a")]:
            backend.apply_tenant(name, parent=parent)
        other = backend.run(job_of("saas--b"))

    with berth.Client(cluster.leader_first(), token=token, tenant="saas--a") as client:
        own = client.run(job_of("saas--a--team"))
        assert [run.id for run in client.runs(all_tenants=True)] == [own.id]
        assert {tenant.name for tenant in client.tenants()} == {"saas--a", "saas--a--team"}

        for job in (job_of("saas--b"), "saas--b/work"):
            with pytest.raises(berth.Denied, match="confined to tenant `saas--a`"):
                client.run(job)
        with pytest.raises(berth.NotFound):
            list(client.logs(other))
        with pytest.raises(berth.Error):
            client.erase_tenant("saas--b")

    # The variable is only a default, as for the CLI, but a spec must not contradict it.
    monkeypatch.setenv("BERTH_TENANT", "saas--a")
    with berth.Client(cluster.leader_first(), token=token) as client:
        assert client.get(other).tenant == "saas--b"
        with pytest.raises(berth.Invalid, match="BERTH_TENANT"):
            client.run(job_of("saas--b"))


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

"""What the client sends for settings and batches, and makes of scripted responses. No cluster is needed."""

import inspect
import pickle
import tomllib
from base64 import b64decode
from collections.abc import Callable
from datetime import UTC, date, datetime

import pytest
from test_retries import connect, script

import berth
from berth.v1 import batches_pb2, notifications_pb2, secrets_pb2


def test_both_clients_have_the_same_methods() -> None:
    def methods(kind: type) -> set[str]:
        return {name for name, _ in inspect.getmembers(kind) if not name.startswith("_")}

    assert methods(berth.Client) == methods(berth.AsyncClient)


def test_channel_keeps_any_text(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = script(monkeypatch, [secrets_pb2.SetSecretReply()])
    text = "a\"b'\\\n\x7f\x00é😀 = [c]"
    settings = {"url": text, "headers": {text: text}, "secret": ["a", "b"], "private": True, "port": 25}
    with connect() as client:
        client.set_channel("chat", "slack", {**settings, "body": None}, shared=True)

    (request,) = requests
    assert (request.tenant, request.name, request.shared) == ("acme", "channels/chat", True)
    assert tomllib.loads(request.value) == {**settings, "kind": "webhook", "template": "slack"}


def test_connection_sends_certificates_in_base64(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = script(monkeypatch, [secrets_pb2.ListSecretsReply()], [secrets_pb2.SetSecretReply()])
    pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    with connect() as client:
        client.set_connection("crm", "pg", {"endpoint": "db/crm", "ca": pem}, source="vault://v/crm#password")

    settings = dict(requests[1].settings)
    assert b64decode(settings.pop("ca")).decode() == pem
    assert settings == {"kind": "pg", "endpoint": "db/crm"}
    assert (requests[1].secret, requests[1].source) == ("", "vault://v/crm#password")


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("connections/a", lambda client: client.set_connection("a", "pg")),
        ("channels/a", lambda client: client.set_channel("a", "webhook", {})),
        ("channels/a", lambda client: client.set_secret("channels/a", "kind = 'webhook'")),
    ],
)
def test_replacing_keeps_the_sharing(
    monkeypatch: pytest.MonkeyPatch, name: str, call: Callable[[berth.Client], object], is_shared: bool
) -> None:
    views = [
        secrets_pb2.SecretView(tenant="acme", name=name, shared=is_shared),
        secrets_pb2.SecretView(tenant="acme", name=f"{name}b", shared=True),
    ]
    listed = secrets_pb2.ListSecretsReply(secrets=views)
    requests = script(monkeypatch, [listed], [secrets_pb2.SetSecretReply()])
    with connect() as client:
        call(client)
    assert requests[1].shared == is_shared


def test_lists_select_their_kind_of_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    mail = {"kind": "email", "domains": "a.org, b.org"}
    views = [
        secrets_pb2.SecretView(name="channels/mail", settings=mail, inherited_from="company"),
        secrets_pb2.SecretView(name="connections/crm", settings={"kind": "pg"}, shared=True),
        secrets_pb2.SecretView(name="key"),
    ]
    requests = script(monkeypatch, [secrets_pb2.ListSecretsReply(secrets=views)])
    with connect() as client:
        (channel,), (connection,) = client.channels(), client.connections()
        assert len(list(client.secrets())) == 3

    assert (channel.name, channel.domains, channel.inherited_from) == ("mail", ["a.org", "b.org"], "company")
    assert (connection.name, connection.kind, connection.shared) == ("crm", "pg", True)
    assert [request.inherited for request in requests] == [True, True, False]


def test_channel_test_waits_for_the_result(monkeypatch: pytest.MonkeyPatch) -> None:
    def notification(state: str, error: str = "") -> list[object]:
        return [notifications_pb2.GetNotificationReply(notification={"state": state, "error": error})]

    sent = [notifications_pb2.TestChannelReply(id=4)]
    waiting = notification("NOTIFICATION_STATE_WAITING")
    script(monkeypatch, sent, waiting, notification("NOTIFICATION_STATE_ABANDONED", "HTTP 404"))
    with connect() as client:
        result = client.test_channel("chat")
    assert (result.state, result.error) == ("abandoned", "HTTP 404")


def batch(state: str, **fields: object) -> list[object]:
    view = {"id": 3, "kind": "BATCH_KIND_BACKFILL", "state": f"BATCH_STATE_{state}", **fields}
    return [batches_pb2.BatchReply(batch=view)]


def test_backfill_reports_exclusions_and_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    day = datetime(2027, 1, 1, tzinfo=UTC)
    failed = batch(
        "FAILED", note="1 date failed", dates=[{"logical_date": day, "state": "DATE_STATE_FAILED"}]
    )
    requests = script(monkeypatch, batch("RUNNING", exclusions=["2 dates have run"]), batch("PAUSED"), failed)
    with connect() as client:
        with pytest.warns(UserWarning, match="2 dates have run"):
            started = client.backfill("sales", date(2027, 1, 1), params={"full": True, "region": None})
        with pytest.raises(berth.BatchFailed, match="1 date failed") as raised:
            client.wait_for_batch(started)
        assert client.wait_for_batch(3, check=False).dates == {day: "failed"}

    assert (getattr(requests[0], "from"), requests[0].until) == ("2027-01-01", "")
    assert requests[0].params == {"full": "true"}
    assert pickle.loads(pickle.dumps(raised.value)).batch == raised.value.batch


def test_backfill_without_dates_needs_no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = script(monkeypatch, batch("PLANNED", id=0))
    with connect() as client:
        empty = client.wait_for_batch(client.backfill("sales", "3d"))
        with pytest.raises(berth.Invalid, match="never started"):
            client.cancel_batch(empty)
    assert (empty.status, len(requests)) == ("planned", 1)


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.set_secret("key"),
        lambda client: client.set_secret("key", "value", source="vault://v/a#b"),
        lambda client: client.set_variable("a", None),
        lambda client: client.set_variable("a", "b", tenant=""),
        lambda client: client.variable(""),
        lambda client: client.set_channel("a", "webhook", {"url": b"bytes"}),
        lambda client: client.backfill("sales", ""),
        lambda client: client.backfill("sales", "1d", ""),
        lambda client: client.backfill("sales", "1d", mode="some"),
        lambda client: client.emit("a", id=""),
    ],
)
def test_invalid_arguments_send_nothing(
    monkeypatch: pytest.MonkeyPatch, call: Callable[[berth.Client], object]
) -> None:
    requests = script(monkeypatch, [])
    with connect() as client, pytest.raises(berth.Invalid):
        call(client)
    assert requests == []

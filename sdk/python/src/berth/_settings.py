"""The client's methods for what jobs refer to by name: variables, secrets, connections and channels.

The servers store a connection as the secret `connections/NAME`, and a channel as `channels/NAME`.
"""

import asyncio
import json
from base64 import b64encode
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Self

from ._errors import Invalid
from ._requests import POLL_INTERVAL_S, Requests, writing
from ._spec import as_text
from ._wire import reject_empty, secret_text, spell
from .v1 import notifications_pb2, secrets_pb2, stubs, variables_pb2
from .v1.notifications_pb2 import NotificationState, NotificationView
from .v1.secrets_pb2 import SecretView
from .v1.variables_pb2 import VariableView

_CONNECTION = "connections/"
_CHANNEL = "channels/"
_CHAT_KINDS = ("slack", "mattermost", "discord", "teams")
"""The services that are webhooks with a built-in template of the same name."""


@dataclass(frozen=True)
class VariableInfo:
    """A variable. `inherited_from` is the ancestor that owns it, unless the tenant does."""

    tenant: str
    name: str
    value: str
    shared: bool
    inherited_from: str | None
    view: VariableView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: VariableView) -> Self:
        return cls(view.tenant, view.name, view.value, view.shared, view.inherited_from or None, view)


@dataclass(frozen=True)
class SecretInfo:
    """A secret, without its value. `source` is its reference to another store, if it has one."""

    tenant: str
    name: str
    version: int
    changed: datetime
    source: str | None
    view: SecretView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: SecretView) -> Self:
        changed = view.changed_at.ToDatetime(UTC)
        return cls(view.tenant, view.name, view.version, changed, view.source or None, view)


@dataclass(frozen=True)
class ConnectionInfo:
    """A connection, without its credentials. Of an inherited one's `settings`, only the kind is shown."""

    tenant: str
    name: str
    kind: str
    settings: dict[str, str]
    source: str | None
    shared: bool
    inherited_from: str | None
    view: SecretView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: SecretView) -> Self:
        return cls(
            tenant=view.tenant,
            name=view.name.removeprefix(_CONNECTION),
            kind=view.settings.get("kind", ""),
            settings=dict(view.settings),
            source=view.source or None,
            shared=view.shared,
            inherited_from=view.inherited_from or None,
            view=view,
        )


@dataclass(frozen=True)
class ChannelInfo:
    """A channel, without its address and keys. Jobs can name email recipients in its `domains`."""

    tenant: str
    name: str
    kind: str
    domains: list[str]
    shared: bool
    inherited_from: str | None
    view: SecretView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: SecretView) -> Self:
        return cls(
            tenant=view.tenant,
            name=view.name.removeprefix(_CHANNEL),
            kind=view.settings.get("kind", ""),
            domains=view.settings.get("domains", "").replace(",", " ").split(),
            shared=view.shared,
            inherited_from=view.inherited_from or None,
            view=view,
        )


@dataclass(frozen=True)
class Notification:
    """A message in the outbox. `state` is `waiting`, `delivered` or `abandoned`."""

    id: int
    channel: str
    state: str
    error: str | None
    view: NotificationView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: NotificationView) -> Self:
        return cls(view.id, view.channel, spell(NotificationState, view.state), view.error or None, view)


class SettingsMethods(Requests):
    async def set_variable(
        self,
        name: str,
        value: object,
        *,
        shared: bool | None = None,
        tenant: str | None = None,
        force: bool = False,
        idempotency_key: str | None = None,
    ) -> None:
        """Creates or changes a variable, whose value is stored as text. Existing runs keep the old one.

        With `shared`, the tenant's descendants inherit it. If that is omitted, it is unchanged. To stop
        sharing a variable that they use, pass `force`.
        """
        if value is None or isinstance(value, (set, bytes)):
            raise Invalid(f"a variable cannot be {type(value).__name__}; use a string, or a parameter's type")

        with writing(idempotency_key):
            request = variables_pb2.SetVariableRequest(
                tenant=await self._tenant_or_default(tenant),
                name=name,
                value=as_text(value),
                shared=shared,
                force=force,
            )
            await self._write(stubs.Variables.Set, request, idempotency_key)

    async def variable(self, name: str, *, tenant: str | None = None) -> VariableInfo:
        """Returns the tenant's own variable, or else the one that it inherits. Raises `NotFound`."""
        reject_empty(name=name)
        request = variables_pb2.ListVariablesRequest(tenant=await self._tenant_or_default(tenant), name=name)
        reply = await self._pool.call(stubs.Variables.List, request)
        return VariableInfo.from_view(reply.variables[0])

    async def variables(self, tenant: str | None = None) -> AsyncGenerator[VariableInfo, None]:
        """Yields the tenant's own variables, and those that it inherits."""
        request = variables_pb2.ListVariablesRequest(tenant=await self._tenant_or_default(tenant))
        async for page in self._pool.pages(stubs.Variables.List, request):
            for view in page.variables:
                yield VariableInfo.from_view(view)

    async def delete_variable(
        self, name: str, *, tenant: str | None = None, force: bool = False, idempotency_key: str | None = None
    ) -> None:
        """Deletes a variable. If jobs use it, that requires `force`."""
        with writing(idempotency_key):
            tenant = await self._tenant_or_default(tenant)
            request = variables_pb2.DeleteVariableRequest(tenant=tenant, name=name, force=force)
            await self._write(stubs.Variables.Delete, request, idempotency_key)

    async def set_secret(
        self,
        name: str,
        value: str | None = None,
        *,
        source: str | None = None,
        tenant: str | None = None,
        idempotency_key: str | None = None,
    ) -> None:
        """Creates or replaces a secret. A slash is part of the name, as in `db/password`.

        Instead of a value, it can have a `source`, which a node reads whenever an attempt starts:
        `vault://CONNECTION/PATH#FIELD` or `keyvault://CONNECTION/NAME[/VERSION][#FIELD]`.
        """
        reject_empty(source=source)
        if (value is None) == (source is None):
            raise Invalid("a secret needs either a `value` or a `source`")

        text = "" if value is None else secret_text(value)
        with writing(idempotency_key):
            tenant = await self._tenant_or_default(tenant)
            request = secrets_pb2.SetSecretRequest(tenant=tenant, name=name, value=text, source=source)
            if name.startswith((_CONNECTION, _CHANNEL)):
                request.shared = await self._is_shared(tenant, name)
            await self._write(stubs.Secrets.Set, request, idempotency_key)

    async def secrets(self, tenant: str | None = None) -> AsyncGenerator[SecretInfo, None]:
        """Yields the tenant's secrets, without their values."""
        async for view in self._list_secrets(tenant, ""):
            yield SecretInfo.from_view(view)

    async def delete_secret(
        self, name: str, *, tenant: str | None = None, force: bool = False, idempotency_key: str | None = None
    ) -> None:
        """Deletes a secret. If jobs use it, that requires `force`."""
        with writing(idempotency_key):
            tenant = await self._tenant_or_default(tenant)
            request = secrets_pb2.DeleteSecretRequest(tenant=tenant, name=name, force=force)
            await self._write(stubs.Secrets.Delete, request, idempotency_key)

    async def set_connection(
        self,
        name: str,
        kind: str,
        settings: Mapping[str, object] | None = None,
        *,
        secret: str | None = None,
        source: str | None = None,
        client_key: str | None = None,
        shared: bool | None = None,
        tenant: str | None = None,
        force: bool = False,
        idempotency_key: str | None = None,
    ) -> None:
        """Creates a connection, or replaces all of its settings and credentials.

        `settings` are named like the flags of `berth connection set`, with `_` for `-`. Certificates and
        `client_key` are PEM text. The key or password is `secret`, or has a `source` as in `set_secret`.

        With `shared`, the tenant's descendants can use it in Berth's own tasks, such as `transfer` and `sql`.
        If that is omitted, it is unchanged. To stop sharing a connection that they use, pass `force`.

            client.set_connection("crm", "pg", {"endpoint": "db:5432/crm", "account": "etl"}, secret=password)
        """
        reject_empty(source=source)
        encoded = {key: _connection_setting(it) for key, it in (settings or {}).items() if it is not None}
        with writing(idempotency_key):
            tenant = await self._tenant_or_default(tenant)
            request = secrets_pb2.SetConnectionRequest(
                tenant=tenant,
                name=name,
                settings={**encoded, "kind": kind},
                secret=secret_text("" if secret is None else secret),
                source=source,
                client_key=secret_text("" if client_key is None else client_key),
                shared=await self._is_shared(tenant, _CONNECTION + name) if shared is None else shared,
                force=force,
            )
            await self._write(stubs.Secrets.SetConnection, request, idempotency_key)

    async def connections(self, tenant: str | None = None) -> AsyncGenerator[ConnectionInfo, None]:
        """Yields the tenant's own connections, and those that it inherits."""
        async for view in self._list_secrets(tenant, _CONNECTION):
            yield ConnectionInfo.from_view(view)

    async def delete_connection(
        self, name: str, *, tenant: str | None = None, force: bool = False, idempotency_key: str | None = None
    ) -> None:
        """Deletes a connection. If jobs use it, that requires `force`."""
        name = _CONNECTION + name
        await self.delete_secret(name, tenant=tenant, force=force, idempotency_key=idempotency_key)

    async def set_channel(
        self,
        name: str,
        kind: str,
        settings: Mapping[str, object],
        *,
        shared: bool | None = None,
        tenant: str | None = None,
        force: bool = False,
        idempotency_key: str | None = None,
    ) -> None:
        """Creates or replaces a channel. `shared` and `force` are as in `set_connection`.

        `kind` is `slack`, `mattermost`, `discord`, `teams`, `webhook`, `pagerduty` or `email`.
        `settings` has the other keys of a channels file's section, such as an email channel's `domains`.
        Only an operator may set an email channel.

            client.set_channel("chat", "slack", {"url": webhook_url})
        """
        of_kind = {"kind": "webhook", "template": kind} if kind in _CHAT_KINDS else {"kind": kind}
        definition = secret_text("\n".join(_toml_pairs({**settings, **of_kind})))
        with writing(idempotency_key):
            tenant = await self._tenant_or_default(tenant)
            request = secrets_pb2.SetSecretRequest(
                tenant=tenant,
                name=_CHANNEL + name,
                value=definition,
                shared=await self._is_shared(tenant, _CHANNEL + name) if shared is None else shared,
                force=force,
            )
            await self._write(stubs.Secrets.Set, request, idempotency_key)

    async def channels(self, tenant: str | None = None) -> AsyncGenerator[ChannelInfo, None]:
        """Yields the tenant's own channels, and those that it inherits, but not those of a channels file."""
        async for view in self._list_secrets(tenant, _CHANNEL):
            yield ChannelInfo.from_view(view)

    async def delete_channel(
        self, name: str, *, tenant: str | None = None, force: bool = False, idempotency_key: str | None = None
    ) -> None:
        """Deletes a channel. If jobs use it, that requires `force`."""
        await self.delete_secret(_CHANNEL + name, tenant=tenant, force=force, idempotency_key=idempotency_key)

    async def test_channel(
        self, name: str, *, tenant: str | None = None, timeout: float | None = 60
    ) -> Notification:
        """Sends a test message once, and waits for the result. If it was not delivered, `error` says why.

        Raises `TimeoutError` after `timeout` seconds.
        """
        with writing():
            tenant = await self._tenant_or_default(tenant)
            test = notifications_pb2.TestChannelRequest(tenant=tenant, channel=name)
            sent = await self._write(stubs.Notifications.Test, test, None)

        pool = self._pool.reconnecting()
        request = notifications_pb2.GetNotificationRequest(id=sent.id)
        async with asyncio.timeout(timeout):
            while True:
                view = (await pool.call(stubs.Notifications.Get, request)).notification
                if view.state != notifications_pb2.NOTIFICATION_STATE_WAITING:
                    return Notification.from_view(view)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _tenant_or_default(self, tenant: str | None) -> str:
        reject_empty(tenant=tenant)
        return tenant or await self._default_tenant()

    async def _is_shared(self, tenant: str, name: str) -> bool:
        """Returns the current setting, which a request has to repeat in order to keep it."""
        views = [view async for view in self._list_secrets(tenant, "")]
        return any(view.shared for view in views if (view.tenant, view.name) == (tenant, name))

    async def _list_secrets(self, tenant: str | None, prefix: str) -> AsyncGenerator[SecretView, None]:
        """A prefix selects connections or channels, which include the inherited ones."""
        tenant = await self._tenant_or_default(tenant)
        request = secrets_pb2.ListSecretsRequest(tenant=tenant, inherited=bool(prefix))
        async for page in self._pool.pages(stubs.Secrets.List, request):
            for view in page.secrets:
                if view.name.startswith(prefix):
                    yield view


def _connection_setting(value: object) -> str:
    """A setting is one line, so the API takes a PEM file (RFC 7468) in Base64."""
    text = secret_text(value) if isinstance(value, bytes) else as_text(value)
    return b64encode(text.encode()).decode() if "-----BEGIN " in text else text


def _toml_pairs(table: Mapping[str, object]) -> list[str]:
    return [f"{_toml(key)} = {_toml(value)}" for key, value in table.items() if value is not None]


def _toml(value: object) -> str:
    """Writes an inline value of TOML 1.0, whose strings have the escapes of JSON, and one for DEL."""
    if isinstance(value, Mapping):
        return f"{{{', '.join(_toml_pairs(value))}}}"
    if isinstance(value, (list, tuple)):
        return f"[{', '.join(map(_toml, value))}]"
    if not isinstance(value, (str, int)):
        raise Invalid(
            f"a channel's setting cannot be {type(value).__name__}; use strings, integers, lists and dicts"
        )
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")

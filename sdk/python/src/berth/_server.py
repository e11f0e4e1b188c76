"""The connection to one server."""

import asyncio
import ipaddress
import os
import re
from dataclasses import replace
from typing import Any

from grpclib.client import Channel
from grpclib.config import Configuration
from grpclib.const import Status
from grpclib.encoding.base import StatusDetailsCodecBase
from grpclib.encoding.proto import ProtoStatusDetailsCodec

from ._errors import ConfigError
from ._tls import SERVER_NAME, Token, https_context, pinned_context
from .v1.errors_pb2 import ErrorDetail

# Paused streams must not exhaust the HTTP/2 connection window, which other calls share.
_SETTINGS = Configuration(http2_connection_window_size=1 << 30, http2_stream_window_size=1 << 19)


class ErrorDetailCodec(StatusDetailsCodecBase):
    """Packs and unpacks the `ErrorDetail` of a `google.rpc.Status`. The error of a proxy has none."""

    def encode(self, status: Status, message: str | None, details: ErrorDetail) -> bytes:
        return ProtoStatusDetailsCodec().encode(status, message, [details])

    def decode(self, status: Status, message: str | None, data: bytes) -> ErrorDetail | None:
        details = ProtoStatusDetailsCodec().decode(status, message, data)
        return next((detail for detail in details if isinstance(detail, ErrorDetail)), None)


class Server:
    """Validates an address. Connects lazily, and reconnects after a failure."""

    def __init__(
        self, address: str, token: Token | None, ca_file: str | os.PathLike[str] | None = None
    ) -> None:
        self.address = address.removeprefix("http://").rstrip("/")
        self.is_socket = self.address.startswith("unix:/")
        self.is_https = self.address.startswith("https://")
        self._https = https_context(ca_file) if self.is_https else None
        is_pinned = not self.is_socket and not self.is_https
        self._ca_fingerprint = token.ca_fingerprint if token and is_pinned else None
        self._channel: Channel | None = None
        self._opening = asyncio.Lock()

        self._target: dict[str, Any]
        if self.is_socket:
            self._target = {"path": self.address.removeprefix("unix:")}
            return

        parts = re.fullmatch(r"(?:https://)?(?:([\w.-]+)|\[([\w:.%]+)\])(?::(\d{1,5}))?", self.address)
        if not parts or not (parts[3] or self.is_https) or int(parts[3] or 0) > 65535:
            expected = "HOST:7070, https://HOST or unix:/PATH"
            raise ConfigError(f"invalid server address `{address}`: expected {expected}")
        self._target = {"host": parts[1] or parts[2], "port": int(parts[3] or 443)}
        if is_pinned and token and not token.ca_fingerprint and not _is_loopback(self._target["host"]):
            raise ConfigError("cannot encrypt the connection: the token has no CA fingerprint after the dot")

    async def channel(self) -> Channel:
        async with self._opening:
            if not self._channel:
                tls, settings = self._https, _SETTINGS
                if self._ca_fingerprint:
                    tls = await pinned_context(self._ca_fingerprint, **self._target)
                    settings = replace(settings, ssl_target_name_override=SERVER_NAME)

                self._channel = Channel(
                    **self._target, ssl=tls, config=settings, status_details_codec=ErrorDetailCodec()
                )
            return self._channel

    def close(self) -> None:
        if self._channel:
            self._channel.close()


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"

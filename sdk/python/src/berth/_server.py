"""One server, and the connection to it."""

import asyncio
import ipaddress
import re
from typing import Any

from grpclib.client import Channel
from grpclib.config import Configuration
from grpclib.const import Status
from grpclib.encoding.base import StatusDetailsCodecBase

from ._errors import ConfigError
from ._trust import SERVER_NAME, Token, trusting
from .v1.errors_pb2 import ErrorDetail

# Streams whose reader pauses must not use up the window of the connection, which other calls need.
_SETTINGS = Configuration(
    ssl_target_name_override=SERVER_NAME,
    http2_connection_window_size=1 << 30,
    http2_stream_window_size=1 << 19,
)


class Details(StatusDetailsCodecBase):
    """The details of a status are one `ErrorDetail`."""

    def encode(self, status: Status, message: str | None, details: ErrorDetail) -> bytes:
        return details.SerializeToString()

    def decode(self, status: Status, message: str | None, data: bytes) -> ErrorDetail:
        return ErrorDetail.FromString(data)


class Server:
    """Checks an address. The connection opens at its first use, and again after a failure."""

    def __init__(self, address: str, token: Token | None) -> None:
        self.address = address.removeprefix("http://").rstrip("/")
        self.is_socket = self.address.startswith("unix:/")
        self._authority = token.authority if token and not self.is_socket else None
        self._channel: Channel | None = None
        self._opening = asyncio.Lock()
        self._place: dict[str, Any]
        if self.is_socket:
            self._place = {"path": self.address.removeprefix("unix:")}
            return
        parts = re.fullmatch(r"(?:([\w.-]+)|\[([\w:.%]+)\]):(\d{1,5})", self.address)
        if not parts or int(parts[3]) > 65535:
            raise ConfigError(f"`{address}` is no address of a server: write HOST:7070 or unix:/PATH")
        self._place = {"host": parts[1] or parts[2], "port": int(parts[3])}
        if token and not token.authority and not _is_loopback(self._place["host"]):
            raise ConfigError("the token lacks the part after the dot, with which clients encrypt")

    async def channel(self) -> Channel:
        async with self._opening:
            if not self._channel:
                tls = await trusting(self._authority, **self._place) if self._authority else None
                self._channel = Channel(
                    **self._place, ssl=tls, config=_SETTINGS, status_details_codec=Details()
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

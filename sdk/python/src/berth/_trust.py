"""A token says who the client is, and whom the client trusts."""

import asyncio
import re
import ssl
import sys
from dataclasses import dataclass, field
from typing import Any, Self

from blake3 import blake3

from ._errors import ConfigError

SERVER_NAME = "server.berth.internal"
"""Every server has its certificate under this name, whatever its address is."""


@dataclass(frozen=True)
class Token:
    secret: str = field(repr=False)
    authority: str | None
    """The fingerprint of the certificate that has signed those of the servers."""

    @classmethod
    def parse(cls, text: str) -> Self:
        parts = re.fullmatch(r"(berth_[\w-]+)(?:\.([0-9a-f]{32}))?", text.strip(), re.ASCII)
        if not parts:
            raise ConfigError("the token is damaged: copy all of it, from `berth_` to its last digit")
        return cls(parts[1], parts[2])


async def trusting(authority: str, host: str, port: int) -> ssl.SSLContext:
    """Returns a context that trusts only the authority with this fingerprint.

    `ssl` needs the authority's whole certificate. A handshake without checks fetches it, and sends no data.
    """
    unchecked = _context()
    unchecked.check_hostname, unchecked.verify_mode = False, ssl.CERT_NONE
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_connection(asyncio.Protocol, host, port, ssl=unchecked)
    chain = _chain(transport.get_extra_info("ssl_object"))
    transport.abort()
    for certificate in chain:
        if blake3(certificate).hexdigest(16) == authority:
            context = _context()
            context.load_verify_locations(cadata=certificate)
            return context
    raise ConnectionError("it is no server of the cluster for which the token is")


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    return context


def _chain(connection: Any) -> list[bytes]:
    if sys.version_info >= (3, 13):
        return list(connection.get_unverified_chain())
    return [ssl.PEM_cert_to_DER_cert(one.public_bytes()) for one in connection._sslobj.get_unverified_chain()]

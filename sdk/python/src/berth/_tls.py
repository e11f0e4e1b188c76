"""Token parsing and CA pinning. A token authenticates the client and pins the cluster's CA."""

import asyncio
import hashlib
import os
import re
import ssl
import sys
from dataclasses import dataclass, field
from typing import Any, Self

from ._errors import ConfigError

SERVER_NAME = "server.berth.internal"
"""Selects a server's own certificate from the cluster's CA, regardless of its address."""


@dataclass(frozen=True)
class Token:
    secret: str = field(repr=False)
    ca_fingerprint: str | None
    """The fingerprint of the CA certificate that signed the servers' certificates."""

    @classmethod
    def parse(cls, text: str) -> Self:
        parts = re.fullmatch(r"(berth_[\w-]+)(?:\.([0-9a-f]{32}))?", text.strip(), re.ASCII)
        if not parts:
            raise ConfigError("the token is malformed; copy all of it, from `berth_` to its last digit")
        return cls(parts[1], parts[2])


async def pinned_context(ca_fingerprint: str, host: str, port: int) -> ssl.SSLContext:
    """Returns a TLS context that trusts only the CA with this fingerprint.

    `ssl` needs the full CA certificate, so an unverified handshake fetches it first. That sends no data.
    """
    unverified = _context()
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE

    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_connection(
        asyncio.Protocol, host, port, ssl=unverified, server_hostname=SERVER_NAME
    )
    chain = _chain(transport.get_extra_info("ssl_object"))
    transport.abort()

    for certificate in chain:
        if hashlib.sha256(certificate).hexdigest()[:32] == ca_fingerprint:
            context = _context()
            context.load_verify_locations(cadata=certificate)
            return context
    raise ConfigError("the server does not belong to the token's cluster; for an ingress, use https://HOST")


def https_context(ca_file: str | os.PathLike[str] | None) -> ssl.SSLContext:
    """Returns a TLS context that verifies host names against the CAs in a file, or else the host's."""
    context = _context()
    if ca_file is None:
        context.load_default_certs()
        return context

    try:
        context.load_verify_locations(ca_file)
    except OSError as error:
        raise ConfigError(f"cannot read the CA file {ca_file}: {error}") from None
    return context


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    return context


def _chain(connection: Any) -> list[bytes]:
    if sys.version_info >= (3, 13):
        return list(connection.get_unverified_chain())
    return [ssl.PEM_cert_to_DER_cert(c.public_bytes()) for c in connection._sslobj.get_unverified_chain()]

"""Resolves the servers and the token by the same rules as the CLI."""

import os
import socket
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ._errors import ConfigError


@dataclass(frozen=True)
class Config:
    servers: list[str]
    token: str | None = field(repr=False)
    ca_file: str | os.PathLike[str] | None = None
    """The CAs to trust for an `https://` address, instead of the host's."""


def resolve(
    servers: str | Sequence[str] | None,
    token: str | None,
    context: str | None,
    ca_file: str | os.PathLike[str] | None = None,
) -> Config:
    """Precedence: arguments, environment variables, the context, and then the local server."""
    servers = servers or os.environ.get("BERTH_SERVER") or []
    addresses = servers.split(",") if isinstance(servers, str) else servers
    explicit = [address.strip() for address in addresses]
    token = token or os.environ.get("BERTH_TOKEN") or None
    context = context or os.environ.get("BERTH_CONTEXT")
    ca_file = ca_file or os.environ.get("BERTH_CA_FILE") or None

    saved = _load_context(context) if context or not explicit else {}
    # Send a saved token only to the servers that it was saved for.
    if saved.get("servers") and explicit in ([], saved["servers"]):
        return Config(saved["servers"], token or saved.get("token"), ca_file or saved.get("ca_file"))
    return Config(explicit or [_local_server()], token, ca_file)


def _load_context(name: str | None) -> dict[str, Any]:
    path = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "berth/contexts.toml")
    try:
        file = tomllib.loads(path.read_text("utf-8"))
    except FileNotFoundError:
        file = {}
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"cannot read {path}: {error}; fix the file, or pass the servers explicitly"
        ) from None

    name = name or file.get("current")
    if not name:
        return {}
    if name not in file.get("context", {}):
        raise ConfigError(f"context `{name}` not found; see `berth context list`")

    context: dict[str, Any] = file["context"][name]
    return context


def _local_server() -> str:
    if os.name == "posix":
        user = os.geteuid()
        user_dirs = [os.environ.get("XDG_RUNTIME_DIR") or f"/tmp/berth-{user}"] if user else []
        for directory in [*user_dirs, "/run"]:
            with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
                # Any user can create this directory in /tmp, so check its owner.
                if os.lstat(directory).st_uid in (0, user):
                    path = f"{directory}/berth/server.sock"
                    probe.connect(path)
                    return f"unix:{path}"
    return "127.0.0.1:7070"

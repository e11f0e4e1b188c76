"""Resolves the servers and the token as the CLI does. Both run `sdk/tests/vectors/config.toml`."""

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
    # An empty value is probably a missing one, and its fallback may have more rights or be another cluster.
    for name, value in {"servers": servers, "token": token, "context": context}.items():
        if value is not None and not value:
            raise ConfigError(f"`{name}` is empty; pass a value, or omit it to use the default")
    token = token or read_variable("BERTH_TOKEN")

    servers = servers or os.environ.get("BERTH_SERVER") or []
    addresses = servers.split(",") if isinstance(servers, str) else servers
    explicit = [address.strip() for address in addresses]
    context = context or os.environ.get("BERTH_CONTEXT")
    ca_file = ca_file or os.environ.get("BERTH_CA_FILE") or None

    saved = _load_context(context) if context is not None or not explicit else None
    # Send a saved token only to the servers that it was saved for.
    if saved and explicit in ([], saved["servers"]):
        return Config(saved["servers"], token or saved.get("token"), ca_file or saved.get("ca_file"))
    return Config(explicit or [_local_server()], token, ca_file)


def read_variable(name: str) -> str | None:
    """Returns an environment variable that limits access, so that only an unset one may fall back."""
    value = os.environ.get(name)
    if value == "":
        raise ConfigError(f"{name} is empty; set it, or unset it to use the default")
    return value


def _load_context(name: str | None) -> dict[str, Any] | None:
    path = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "berth/contexts.toml")
    try:
        file = tomllib.loads(path.read_text("utf-8-sig"))
        _check_fields(file, {"current", "context"})
        contexts: dict[str, dict[str, Any]] = file.get("context", {})
        for context in contexts.values():
            _check_fields(context, {"servers", "token", "tenant", "ca_file"})
    except FileNotFoundError:
        file, contexts = {}, {}
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"cannot read {path}: {error}; fix the file, or pass the servers explicitly"
        ) from None

    name = file.get("current") if name is None else name
    if name is None:
        return None
    if name not in contexts:
        raise ConfigError(f"context `{name}` not found; see `berth context list`")
    if not contexts[name].get("servers"):
        raise ConfigError(f"context `{name}` has no servers; see `berth context add`")
    return contexts[name]


def _check_fields(table: dict[str, Any], known: set[str]) -> None:
    if unknown := set(table) - known:
        raise ValueError(f"unknown field `{min(unknown)}`")


def _local_server() -> str:
    if os.name == "posix":
        user = os.geteuid()
        user_dirs = [os.environ.get("XDG_RUNTIME_DIR"), f"/tmp/berth-{user}"] if user else []
        for directory in filter(None, [*user_dirs, "/run"]):
            with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
                # Any user can create this directory in /tmp, so check its owner.
                if os.lstat(directory).st_uid in (0, user):
                    path = f"{directory}/berth/server.sock"
                    probe.connect(path)
                    return f"unix:{path}"
    return "127.0.0.1:7070"

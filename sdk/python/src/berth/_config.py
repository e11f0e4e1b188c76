"""Finds servers and token by the same rules as the command line."""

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


def find(servers: str | Sequence[str] | None, token: str | None, context: str | None) -> Config:
    """Prefers arguments to variables, variables to a context, and that to the server of this machine."""
    servers = servers or os.environ.get("BERTH_SERVER") or []
    named = [server.strip() for server in (servers.split(",") if isinstance(servers, str) else servers)]
    token = token or os.environ.get("BERTH_TOKEN") or None
    context = context or os.environ.get("BERTH_CONTEXT")
    kept = _context(context) if context or not named else {}
    # A token is shown only to the servers for which it was kept.
    if kept.get("servers") and named in ([], kept["servers"]):
        return Config(kept["servers"], token or kept.get("token"))
    return Config(named or [_local_server()], token)


def _context(name: str | None) -> dict[str, Any]:
    path = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "berth/contexts.toml")
    try:
        file = tomllib.loads(path.read_text("utf-8"))
    except FileNotFoundError:
        file = {}
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: {error}; mend the file, or name the servers") from None
    name = name or file.get("current")
    if name and name not in file.get("context", {}):
        raise ConfigError(f"there is no context `{name}`: `berth context list` shows what there is")
    return file["context"][name] if name else {}


def _local_server() -> str:
    if os.name == "posix":
        user = os.geteuid()
        own = [os.environ.get("XDG_RUNTIME_DIR") or f"/tmp/berth-{user}"] if user else []
        for directory in [*own, "/run"]:
            with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
                # Anybody can make a directory in /tmp, also one with the name of this user's.
                if os.lstat(directory).st_uid in (0, user):
                    probe.connect(path := f"{directory}/berth/server.sock")
                    return f"unix:{path}"
    return "127.0.0.1:7070"

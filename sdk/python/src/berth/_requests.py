"""What all methods of the client share: the default tenant, and the handling of writes.

Writes go through `_write`, which adds an idempotency key so that a retry cannot apply them twice. They are
enclosed in `writing`, which keeps two errors apart: `Unavailable` means that the write had no effect, and
`OutcomeUnknown` that it may have been applied.
"""

import copy
import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from secrets import token_hex
from typing import Any

from . import _context
from ._errors import GraphError, Invalid, OutcomeUnknown, Unavailable
from ._method import Reply, Request, UnaryMethod
from ._pool import Pool
from .v1 import stubs, tokens_pb2

POLL_INTERVAL_S = 0.3


class Requests:
    _pool: Pool
    _tenant: str

    async def _write(
        self, method: UnaryMethod[Request, Reply], request: Request, idempotency_key: str | None
    ) -> Reply:
        key = idempotency_key or token_hex(16)
        # Users choose keys such as "nightly", so scope them to avoid collisions between tenants or runs.
        run = getattr(request, "run", "")
        scope = f"{method.name}/{run}" if run else getattr(request, "tenant", "")

        keyed: Any = copy.deepcopy(request)
        keyed.idempotency_key = hashlib.sha256(f"{scope}/{key}".encode()).digest()[:16]
        return await self._pool.call(method, keyed, key)

    async def _default_tenant(self) -> str:
        if not self._tenant:
            caller = await self._pool.call(stubs.Tokens.WhoAmI, tokens_pb2.WhoAmIRequest())
            self._tenant = caller.tenant or "default"
        return self._tenant

    async def _split_name(self, job: str) -> tuple[str, str]:
        if job.endswith((".yaml", ".yml", ".json")):
            raise Invalid(f"strings are job names; to load a file, use berth.Spec.read({job!r})")

        tenant, slash, name = job.rpartition("/")
        if not name or (slash and not tenant):
            raise Invalid(f"invalid name {job!r}: expected NAME or TENANT/NAME")
        return tenant or await self._default_tenant(), name


@contextmanager
def writing(key: str | None = None) -> Iterator[None]:
    """Encloses a write and the lookups before it.

    Rejects a write at the top level of a module that the CLI or a task is importing. If the caller has chosen
    the idempotency `key`, also turns `Unavailable` into `OutcomeUnknown`.
    """
    # Checked before any request, because a connection error in a task would hide the remedy.
    if _context.defined_jobs is not None:
        raise GraphError(
            "tasks and the CLI import this module, and each import would repeat this request; "
            "move it under `if __name__ == '__main__':`"
        )

    try:
        yield
    except Unavailable as error:
        if not key:
            raise
        # An earlier call may have sent the same key, so only a leader can say that it had no effect.
        message = f"the request may have been applied earlier; retry with idempotency_key={key!r}\n{error}"
        raise OutcomeUnknown(message, key) from error

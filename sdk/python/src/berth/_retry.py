"""Retry policy: picks the next server after a failure, and decides when to stop. Mirrors the Rust SDK.

A round tries each server once without delay, and follows a redirect to the leader first. Rounds are separated
by an exponential backoff with jitter.

The state also remembers whether any attempt may have been applied, for example because its response was lost.
A write that runs out of time then raises `OutcomeUnknown`, and otherwise `Unavailable`.
"""

import random
from dataclasses import dataclass

from grpclib.const import Status
from grpclib.exceptions import GRPCError

from ._errors import Conflict, Denied, Error, Full, Internal, Invalid, NotFound, OutcomeUnknown, Unavailable
from ._rejections import from_detail
from .v1 import errors_pb2 as wire

_BACKOFF_INITIAL_S = 0.05
_BACKOFF_MAX_S = 1.0
_LEADER_ERRORS = (
    wire.ERROR_CODE_NOT_LEADER,
    wire.ERROR_CODE_NO_LEADER,
    wire.ERROR_CODE_STALE_TERM,
    wire.ERROR_CODE_OUTCOME_UNKNOWN,
)
_FINAL_STATUSES: dict[Status, type[Error]] = {
    Status.INVALID_ARGUMENT: Invalid,
    Status.OUT_OF_RANGE: Invalid,
    Status.NOT_FOUND: NotFound,
    Status.PERMISSION_DENIED: Denied,
    Status.UNAUTHENTICATED: Denied,
    Status.ALREADY_EXISTS: Conflict,
    Status.FAILED_PRECONDITION: Conflict,
    Status.INTERNAL: Internal,
    Status.DATA_LOSS: Internal,
}
"""The statuses that are not retried when they lack Berth's error details, as those of a proxy do."""


class TransportError(Exception):
    """A transport error, before or after the request was `sent`. Waiting cannot fix a `permanent` one."""

    def __init__(self, reason: str, *, sent: bool, permanent: bool = False) -> None:
        super().__init__(reason)
        self.sent = sent
        self.permanent = permanent


@dataclass(frozen=True)
class NextAttempt:
    address: str
    delay_s: float


def resume_delay_s(failure: TransportError | GRPCError) -> float | None:
    """Returns the delay before asking a restored cluster again, or `None` for any other failure.

    Until such a cluster is resumed, an object that its backup lacks may still be recovered.
    """
    detail = failure.details if isinstance(failure, GRPCError) else None
    if isinstance(detail, wire.ErrorDetail) and detail.error == wire.ERROR_CODE_AWAITING_RESUME:
        return detail.retry_after.ToTimedelta().total_seconds() or _BACKOFF_MAX_S
    return None


class RetryState:
    """The retry state of one request. A request with an idempotency `key` is a write.

    With `send_once`, it is retried only while it is known to have had no effect.
    """

    def __init__(
        self, addresses: list[str], key: str | None, *, send_once: bool = False, follows_leader: bool = True
    ) -> None:
        self._follows_leader = follows_leader
        self._addresses = addresses
        self._key = key
        self._send_once = send_once
        self._permanent: dict[str, bool] = {}
        self._reasons: dict[str, str] = {}
        self._tried_since_backoff: set[str] = set()
        self._backoff_s = _BACKOFF_INITIAL_S
        self._maybe_applied = False
        # The code of a final `Unavailable`: E901 for unreachable, E902 for no leader, or E903 for overloaded.
        self._code = "E901"

    def failed_permanently(self) -> bool:
        """Returns whether every server last failed in a way that waiting cannot fix."""
        return all(self._permanent.get(address) for address in self._addresses)

    def on_failure(
        self, address: str, failure: TransportError | GRPCError, remaining_s: float
    ) -> NextAttempt:
        """Returns the next attempt, or raises the request's final error."""
        if isinstance(failure, TransportError):
            reason = str(failure)
            sent = failure.sent
        elif failure.status == Status.UNIMPLEMENTED:
            reason = "unknown method; check that this is a Berth server of the same release"
            sent = False
        else:
            reason = failure.message or failure.status.name
            # Without Berth's details, as from a proxy, nothing says that the request had no effect.
            sent = failure.details is None

        # An attempt that ran out of time is less informative than the previous one.
        if remaining_s > 0 or address not in self._reasons:
            self._reasons[address] = reason
            self._permanent[address] = self._is_permanent(failure)
        self._maybe_applied |= sent

        match failure:
            case GRPCError(details=wire.ErrorDetail() as detail):
                next_attempt = self._on_rejection(address, detail)
            case GRPCError(status=status) if status in _FINAL_STATUSES:
                raise self._rejected(_FINAL_STATUSES[status](reason)) from None
            case _:
                next_attempt = self._next_server(address)

        if next_attempt.delay_s >= remaining_s or (self._send_once and self._maybe_applied):
            raise self._final_error() from None
        return next_attempt

    def _is_permanent(self, failure: TransportError | GRPCError) -> bool:
        if isinstance(failure, TransportError):
            return failure.permanent
        if isinstance(failure.details, wire.ErrorDetail):
            # A redirect is useless if this client can never connect to the leader.
            return self._permanent.get(failure.details.leader_address.removeprefix("http://"), False)
        return failure.status == Status.UNIMPLEMENTED

    def _on_rejection(self, address: str, detail: wire.ErrorDetail) -> NextAttempt:
        if detail.error in _LEADER_ERRORS:
            self._code = "E902"
            self._maybe_applied |= detail.error == wire.ERROR_CODE_OUTCOME_UNKNOWN
            leader = detail.leader_address.removeprefix("http://") if self._follows_leader else ""
            return self._next_server(address, leader)
        if detail.error == wire.ERROR_CODE_OVERLOADED:
            self._code = "E903"
            return NextAttempt(address, detail.retry_after.ToTimedelta().total_seconds() or _BACKOFF_MAX_S)
        raise self._rejected(from_detail(detail)) from None

    def _rejected(self, error: Error) -> Error:
        # Most rejections prove that no earlier attempt was applied, because the server would have returned
        # that attempt's response. These two can arise before the idempotency key is looked up, so they prove
        # nothing.
        if isinstance(error, Full | Internal) and (self._key or self._send_once) and self._maybe_applied:
            return self._final_error()
        return error

    def _next_server(self, address: str, leader: str = "") -> NextAttempt:
        self._tried_since_backoff.add(address)
        for other in [leader, *self._addresses]:
            if other and other not in self._tried_since_backoff:
                return NextAttempt(other, 0)

        # Every server has been tried, so wait before the next round.
        self._tried_since_backoff.clear()
        self._backoff_s = min(2 * self._backoff_s, _BACKOFF_MAX_S)
        return NextAttempt(self._addresses[0], random.uniform(self._backoff_s / 2, self._backoff_s))

    def _final_error(self) -> Error:
        reasons = "".join(f"\n  {address}: {reason}" for address, reason in self._reasons.items())
        if self._send_once and self._maybe_applied:
            return OutcomeUnknown(f"the request may have been applied; check before you repeat it{reasons}")
        if self._key and self._maybe_applied:
            message = f"the request may have been applied; retry with idempotency_key={self._key!r}"
            return OutcomeUnknown(message + reasons, self._key)
        return Unavailable(f"no server accepted the request{reasons}", self._code)

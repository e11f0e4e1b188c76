"""Decides after a failed try whom to ask next and when to give up, as `sdk/rust/src/round.rs` does."""

import random
from dataclasses import dataclass

from grpclib.const import Status
from grpclib.exceptions import GRPCError

from ._errors import Error, Full, Internal, Invalid, OutcomeUnknown, Unavailable, refusal
from .v1 import errors_pb2 as wire

_PAUSE_FIRST_S = 0.05
_PAUSE_MAX_S = 1.0
_LEADERLESS = (
    wire.ERROR_CODE_NOT_LEADER,
    wire.ERROR_CODE_NO_LEADER,
    wire.ERROR_CODE_STALE_TERM,
    wire.ERROR_CODE_OUTCOME_UNKNOWN,
)


class Broken(Exception):
    """The connection has failed, before the request was `sent` or after it."""

    def __init__(self, answer: str, *, sent: bool) -> None:
        super().__init__(answer)
        self.sent = sent


@dataclass(frozen=True)
class Next:
    address: str
    pause_s: float


class Round:
    """One request on its way over the servers. A request with a `key` changes something."""

    def __init__(self, addresses: list[str], key: str | None) -> None:
        self._addresses = addresses
        self._key = key
        self._answers: dict[str, str] = {}
        self._asked_since_pause: set[str] = set()
        self._pause_s = _PAUSE_FIRST_S
        self._maybe_applied = False
        self._code = "E501"

    def after(self, address: str, failure: Broken | GRPCError, remaining_s: float) -> Next:
        """Returns the next try, or raises the error of the request."""
        if isinstance(failure, Broken):
            answer, sent = str(failure), failure.sent
        elif failure.status == Status.UNIMPLEMENTED:
            answer, sent = "it does not know this request; is it a Berth server of this release?", False
        else:
            answer, sent = failure.message or failure.status.name, failure.details is None
        # A try that had no more time says less than the one before it.
        if remaining_s > 0 or address not in self._answers:
            self._answers[address] = answer
        self._maybe_applied |= sent
        match failure:
            case GRPCError(details=wire.ErrorDetail() as detail):
                following = self._answered(address, detail)
            case GRPCError(status=Status.OUT_OF_RANGE | Status.INVALID_ARGUMENT):
                raise Invalid(answer) from None
            case _:
                following = self._elsewhere(address)
        if following.pause_s >= remaining_s:
            raise self._given_up() from None
        return following

    def _answered(self, address: str, detail: wire.ErrorDetail) -> Next:
        if detail.error in _LEADERLESS:
            self._code = "E502"
            self._maybe_applied |= detail.error == wire.ERROR_CODE_OUTCOME_UNKNOWN
            return self._elsewhere(address, detail.leader_address.removeprefix("http://"))
        if detail.error == wire.ERROR_CODE_OVERLOADED:
            self._code = "E503"
            return Next(address, detail.retry_after_ms / 1000 or _PAUSE_MAX_S)
        error = refusal(detail)
        # These come from a bug or from a check before the log, so they say nothing about an earlier try.
        if isinstance(error, Full | Internal) and self._key and self._maybe_applied:
            raise self._given_up() from None
        raise error from None

    def _elsewhere(self, address: str, leader: str = "") -> Next:
        self._asked_since_pause.add(address)
        for other in [leader, *self._addresses]:
            if other and other not in self._asked_since_pause:
                return Next(other, 0)
        self._asked_since_pause.clear()
        self._pause_s = min(2 * self._pause_s, _PAUSE_MAX_S)
        return Next(self._addresses[0], random.uniform(self._pause_s / 2, self._pause_s))

    def _given_up(self) -> Error:
        answers = "".join(f"\n  {address}: {answer}" for address, answer in self._answers.items())
        if self._key and self._maybe_applied:
            message = f"the request may have been applied; repeat it with key={self._key!r}"
            return OutcomeUnknown(message + answers, self._key)
        return Unavailable(f"no server has taken the request{answers}", self._code)

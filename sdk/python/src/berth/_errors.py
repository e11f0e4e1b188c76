"""Exception types."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._batches import Batch
    from ._views import Run, Service


class Error(Exception):
    """Base class of all errors. If `code` is set, `berth explain CODE` describes the remedy."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class ConfigError(Error):
    """An address, token or context is invalid. No request was sent."""


class GraphError(Error):
    """The decorated functions cannot be converted to a spec."""


@dataclass(frozen=True)
class Violation:
    """A validation error in one field, such as `tasks[0].resources.memory`."""

    path: str
    code: str
    message: str
    help: str


class Invalid(Error):
    """A spec or another argument is invalid."""

    def __init__(self, message: str, code: str = "", violations: Iterable[Violation] = ()) -> None:
        self.violations = list(violations)
        super().__init__(message, self.violations[0].code if self.violations else code)


class SpecWarning(UserWarning):
    """The spec was accepted, but probably contains an error."""


class NotFound(Error):
    """The tenant, job, run or task does not exist, or is not visible to the caller."""


class Denied(Error):
    """The token is missing or invalid, or its role lacks permission."""


class Conflict(Error):
    """The current state does not allow this, or the idempotency key was used for a different request."""


class Full(Error):
    """A tenant or cluster limit was reached."""


class LogsUnavailable(Error):
    """The log was deleted, or its node is unreachable."""


class Internal(Error):
    """An internal server error."""


class Unavailable(Error):
    """The cluster is unreachable, leaderless, overloaded or not yet resumed. The request had no effect."""


class OutcomeUnknown(Error):
    """The request may have been applied. To retry it safely, pass this error's `idempotency_key`.

    After `call`, that key may be empty. The message then says how to proceed.
    """

    def __init__(self, message: str, idempotency_key: str = "", run: str | None = None) -> None:
        super().__init__(message, "E904")
        self.idempotency_key = idempotency_key
        self.run = run
        """The run ID, if the run is known to have started."""


class RunFailed(Error):
    """The awaited run did not succeed."""

    def __init__(self, run: Run) -> None:
        from ._views import format_reason

        steps = ""
        for step in run.view.steps:
            if step.HasField("first_failure"):
                note = f": {step.note}" if step.note else ""
                steps += f"\n  {step.name}: {format_reason(step.first_failure)}{note}"

        super().__init__(f"run {run.id} of {run.tenant}/{run.job}: {run.reason}{steps}", "E951")
        self.run = run

    def __reduce__(self) -> tuple[object, ...]:
        return RunFailed, (self.run,)


class BatchFailed(Error):
    """The awaited backfill or repair has failed, or was cancelled."""

    def __init__(self, batch: Batch) -> None:
        summary = f"{batch.kind} {batch.id} of {batch.tenant}/{batch.job}: {batch.status}"
        super().__init__(f"{summary}\n{batch.note}".rstrip())
        self.batch = batch

    def __reduce__(self) -> tuple[object, ...]:
        return BatchFailed, (self.batch,)


class UpdateFailed(Error):
    """The awaited update of a service failed, or an instance is in a crash loop."""

    def __init__(self, service: Service) -> None:
        failure = service.view.failure
        super().__init__(f"{service.tenant}/{service.name}: {failure.reason}; see the logs of {failure.run}")
        self.service = service

    def __reduce__(self) -> tuple[object, ...]:
        return UpdateFailed, (self.service,)

"""All errors of this package."""

from collections.abc import Iterable
from dataclasses import dataclass

from ._views import Run, in_words
from .v1 import errors_pb2 as wire


class Error(Exception):
    """The base of all errors. If there is a `code`, `berth explain CODE` says what to do."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class ConfigError(Error):
    """An address, a token or a context cannot be used. No server was asked."""


class GraphError(Error):
    """Decorated functions do something that cannot become a spec."""


@dataclass(frozen=True)
class Violation:
    """What is wrong with one field, such as `tasks[0].resources.memory`."""

    path: str
    code: str
    message: str
    help: str


class Invalid(Error):
    """A spec or another argument is wrong."""

    def __init__(self, message: str, code: str = "", found: Iterable[wire.FieldViolation] = ()) -> None:
        errors = (one for one in found if one.severity != wire.SEVERITY_WARNING)
        self.violations = [Violation(one.path, one.code, one.message, one.help) for one in errors]
        super().__init__(message, self.violations[0].code if self.violations else code)


class SpecWarning(UserWarning):
    """A spec was accepted, but probably does not do what its author wants."""


class NotFound(Error):
    """There is no such tenant, job, run or task, or the caller does not see it."""


class Denied(Error):
    """The token is missing or not valid, or its role is too low."""


class Conflict(Error):
    """This is not possible in the present state, or the key was used for another request."""


class Full(Error):
    """A bound of the tenant or of the cluster is reached."""


class LogsUnavailable(Error):
    """A log is gone, or its node cannot be reached."""


class Internal(Error):
    """A fault of the server."""


class Unavailable(Error):
    """No server answered, none leads, or the cluster is overloaded. The request has changed nothing."""


class OutcomeUnknown(Error):
    """The request may have been applied. Repeat it with `key=error.key`: it counts only once."""

    def __init__(self, message: str, key: str = "", run: str | None = None) -> None:
        super().__init__(message, "E504")
        self.key = key
        self.run = run
        """The id of the run, if it is known to have started."""


class RunFailed(Error):
    """The awaited run has ended without success."""

    def __init__(self, run: Run) -> None:
        failed = (step for step in run.view.steps if step.HasField("first_failure"))
        steps = "".join(f"\n  {step.name}: {in_words(step.first_failure)}" for step in failed)
        super().__init__(f"run {run.id} of {run.tenant}/{run.job}: {run.reason}{steps}", "E601")
        self.run = run

    def __reduce__(self) -> tuple[object, ...]:
        return RunFailed, (self.run,)


_REFUSALS: dict[int, type[Error]] = {
    **{code: NotFound for name, code in wire.ErrorCode.items() if name.startswith("ERROR_CODE_UNKNOWN_")},
    wire.ERROR_CODE_AMBIGUOUS_RUN: Invalid,
    wire.ERROR_CODE_DENIED: Denied,
    wire.ERROR_CODE_TOKEN: Denied,
    wire.ERROR_CODE_NEVER_FITS: Full,
    wire.ERROR_CODE_FULL: Full,
    wire.ERROR_CODE_DISK_FULL: Full,
    wire.ERROR_CODE_LOGS_UNAVAILABLE: LogsUnavailable,
    wire.ERROR_CODE_INTERNAL: Internal,
    wire.ERROR_CODE_UNSPECIFIED: Internal,
}


def refusal(detail: wire.ErrorDetail) -> Error:
    """The error for an answer that another server would give, too."""
    if detail.error == wire.ERROR_CODE_INVALID:
        return Invalid(detail.message, detail.code, detail.violations)
    return _REFUSALS.get(detail.error, Conflict)(detail.message, detail.code)

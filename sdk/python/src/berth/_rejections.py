"""Converts the servers' error messages to exceptions."""

from collections.abc import Iterable

from ._errors import (
    Conflict,
    Denied,
    Error,
    Full,
    Internal,
    Invalid,
    LogsUnavailable,
    NotFound,
    Unavailable,
    Violation,
)
from .v1 import errors_pb2 as wire

_ERROR_TYPES: dict[int, type[Error]] = {
    **{code: NotFound for name, code in wire.ErrorCode.items() if name.startswith("ERROR_CODE_UNKNOWN_")},
    wire.ERROR_CODE_AMBIGUOUS_RUN: Invalid,
    wire.ERROR_CODE_DENIED: Denied,
    wire.ERROR_CODE_TOKEN: Denied,
    wire.ERROR_CODE_NEVER_FITS: Full,
    wire.ERROR_CODE_FULL: Full,
    wire.ERROR_CODE_DISK_FULL: Full,
    wire.ERROR_CODE_LOGS_UNAVAILABLE: LogsUnavailable,
    wire.ERROR_CODE_AWAITING_RESUME: Unavailable,
    wire.ERROR_CODE_INTERNAL: Internal,
    wire.ERROR_CODE_UNSPECIFIED: Internal,
}


def from_detail(detail: wire.ErrorDetail) -> Error:
    """Returns the exception for a definitive rejection, which any server would repeat."""
    if detail.error == wire.ERROR_CODE_INVALID:
        return Invalid(detail.message, detail.code, errors_among(detail.violations))
    return _ERROR_TYPES.get(detail.error, Conflict)(detail.message, detail.code)


def errors_among(violations: Iterable[wire.FieldViolation]) -> list[Violation]:
    return [
        Violation(v.path, v.code, v.message, v.help)
        for v in violations
        if v.severity != wire.SEVERITY_WARNING
    ]

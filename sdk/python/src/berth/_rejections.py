"""Converts the servers' error messages to exceptions."""

from collections.abc import Iterable, Sequence

from ._authoring.origins import split_path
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
from ._spec import Job, Spec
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


def describe(violations: Sequence[wire.FieldViolation], spec: Spec | Job, tasks: Sequence[str] = ()) -> str:
    """Returns a line for each violation. For a job, it starts with the Python file and line.

    The paths into a parsed spec number its `tasks`, whose order differs from that in the text.
    """
    document = spec._spec() if violations and isinstance(spec, Job) else {}
    lines = []
    for violation in violations:
        line = "; ".join(filter(None, [f"{violation.path}: {violation.message}", violation.help]))
        if isinstance(spec, Job):
            match split_path(violation.path):
                case ["tasks", index, *keys] if index.isdigit() and int(index) < len(tasks):
                    origin = spec._source_map.locate(tasks[int(index)], keys)
                case _:
                    origin = spec._source_map.locate_path(document, violation.path)
            line = f"{origin}: {violation.code}: {line}"
        lines.append(line)
    return "\n".join(lines)


def errors_among(violations: Iterable[wire.FieldViolation]) -> list[Violation]:
    return [
        Violation(v.path, v.code, v.message, v.help)
        for v in violations
        if v.severity != wire.SEVERITY_WARNING
    ]

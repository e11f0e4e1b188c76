"""The public client API, which `berth` imports lazily."""

from ._client import AsyncClient
from ._deferred import RUN_DATE
from ._errors import (
    ConfigError,
    Conflict,
    Denied,
    Error,
    Full,
    GraphError,
    Internal,
    Invalid,
    NotFound,
    OutcomeUnknown,
    RunFailed,
    SpecWarning,
    Unavailable,
    Violation,
)
from ._graph import TaskFunction, job, step, task
from ._logs import LogLine
from ._spec import Job, Spec
from ._sync import Client
from ._views import Applied, Calendar, Run, Task

__all__ = [
    "RUN_DATE",
    "Applied",
    "AsyncClient",
    "Calendar",
    "Client",
    "ConfigError",
    "Conflict",
    "Denied",
    "Error",
    "Full",
    "GraphError",
    "Internal",
    "Invalid",
    "Job",
    "LogLine",
    "NotFound",
    "OutcomeUnknown",
    "Run",
    "RunFailed",
    "Spec",
    "SpecWarning",
    "Task",
    "TaskFunction",
    "Unavailable",
    "Violation",
    "job",
    "step",
    "task",
]

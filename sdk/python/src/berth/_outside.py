"""The public names for programs outside of tasks."""

from ._client import AsyncClient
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
from ._later import RUN_DATE
from ._logs import Line
from ._plain import Client
from ._spec import Job, Spec
from ._views import Applied, Run, Task

__all__ = [
    "RUN_DATE",
    "Applied",
    "AsyncClient",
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
    "Line",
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

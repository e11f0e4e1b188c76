"""What the servers say about jobs, runs and tasks."""

from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Literal, Self

from .v1 import runs_pb2 as runs
from .v1.types_pb2 import EndReason

Status = Literal["waiting", "running", "succeeded", "failed", "cancelled", "skipped"]

_ENDS: dict[int, Status] = {
    EndReason.KIND_SUCCEEDED: "succeeded",
    EndReason.KIND_CANCELLED: "cancelled",
    EndReason.KIND_SKIPPED: "skipped",
}


@dataclass(frozen=True)
class Applied:
    """A job that was registered. `changed` is false if the cluster had this spec already."""

    job: str
    version: int
    changed: bool


@dataclass(frozen=True)
class Run:
    """A run as it was when the client asked. `view` has all that the API says about it."""

    id: str
    tenant: str
    job: str
    status: Status
    reason: str | None
    """Why it has ended, such as `failed(exit code 3)`."""
    params: dict[str, str]
    created: datetime
    ended: datetime | None
    view: runs.RunView = field(repr=False, compare=False)

    @classmethod
    def of(cls, view: runs.RunView) -> Self:
        end = view.reason if view.state == runs.RUN_STATE_ENDED else None
        return cls(
            id=view.id,
            tenant=view.tenant,
            job=view.job,
            status=_status(end, waits=view.state == runs.RUN_STATE_WAITING),
            reason=in_words(end) if end else None,
            params=dict(view.params),
            created=datetime.fromtimestamp(view.created_ms / 1000, UTC),
            ended=datetime.fromtimestamp(view.ended_ms / 1000, UTC) if end else None,
            view=view,
        )


@dataclass(frozen=True)
class Task:
    """One task of a run. `view` has all that the API says about it, such as its attempts."""

    name: str
    index: int
    status: Status
    reason: str | None
    """Why it has ended, or for what it waits."""
    outputs: dict[str, list[str]]
    view: runs.TaskView = field(repr=False, compare=False)

    @classmethod
    def of(cls, view: runs.TaskView) -> Self:
        end = view.reason if view.state == runs.TASK_STATE_ENDED else None
        return cls(
            name=view.name,
            index=view.index,
            status=_status(end, waits=view.state == runs.TASK_STATE_WAITING),
            reason=in_words(end) if end else view.wait.text or None,
            outputs={key: list(output.values) for key, output in view.outputs.items()},
            view=view,
        )


def in_words(end: EndReason) -> str:
    if end.kind == EndReason.KIND_FAILED_EXIT:
        return f"failed(exit code {end.number})"
    if end.kind == EndReason.KIND_FAILED_SIGNAL:
        return f"failed(signal {end.number})"
    # A later release may have more kinds.
    name = next((name for name, kind in EndReason.Kind.items() if kind == end.kind), "failed")
    return name.removeprefix("KIND_").lower() + (f"({end.text})" if end.text else "")


def _status(end: EndReason | None, *, waits: bool) -> Status:
    if end:
        return _ENDS.get(end.kind, "failed")
    return "waiting" if waits else "running"

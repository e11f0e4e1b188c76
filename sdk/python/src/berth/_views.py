"""Jobs, runs, tasks and services as returned by the servers."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from typing import Literal, Self

from .v1 import runs_pb2 as runs
from .v1.services_pb2 import ServiceInstanceView, ServiceView
from .v1.types_pb2 import EndReason, SkipReason

Status = Literal["waiting", "running", "succeeded", "failed", "cancelled", "skipped"]

_STATUS_BY_KIND: dict[int, Status] = {
    EndReason.KIND_SUCCEEDED: "succeeded",
    EndReason.KIND_CANCELLED: "cancelled",
    EndReason.KIND_SKIPPED: "skipped",
}


@dataclass(frozen=True)
class Applied:
    """A registered job. `changed` is false if the cluster already had this spec."""

    job: str
    version: int
    changed: bool


@dataclass(frozen=True)
class Calendar:
    """A business calendar. `weekdays` are its working days, such as `mon`."""

    tenant: str
    name: str
    weekdays: list[str]
    holidays: list[date]


@dataclass(frozen=True)
class Run:
    """A snapshot of a run. `view` is the full API message."""

    id: str
    tenant: str
    job: str
    status: Status
    reason: str | None
    """The result, such as `failed(exit code 3)`."""
    params: dict[str, str]
    created: datetime
    ended: datetime | None
    view: runs.RunView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: runs.RunView) -> Self:
        reason = view.reason if view.state == runs.RUN_STATE_ENDED else None
        return cls(
            id=view.id,
            tenant=view.tenant,
            job=view.job,
            status=_status(reason, is_waiting=view.state == runs.RUN_STATE_WAITING),
            reason=format_reason(reason) if reason else None,
            params=dict(view.params),
            created=datetime.fromtimestamp(view.created_ms / 1000, UTC),
            ended=datetime.fromtimestamp(view.ended_ms / 1000, UTC) if reason else None,
            view=view,
        )


@dataclass(frozen=True)
class Task:
    """One task of a run. `view` is the full API message, including its attempts."""

    name: str
    index: int
    value: str | None
    """The list item that a mapped task is named by, as in `clean[de]`."""
    status: Status
    reason: str | None
    """The result, or the reason why the task is waiting."""
    outputs: dict[str, list[str]]
    view: runs.TaskView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: runs.TaskView) -> Self:
        reason = view.reason if view.state == runs.TASK_STATE_ENDED else None
        return cls(
            name=view.name,
            index=view.index,
            value=view.value or None,
            status=_status(reason, is_waiting=view.state == runs.TASK_STATE_WAITING),
            reason=format_reason(reason) if reason else view.wait.text or None,
            outputs={key: list(output.values) for key, output in view.outputs.items()},
            view=view,
        )


@dataclass(frozen=True)
class Service:
    """A snapshot of a service. `view` is the full API message."""

    tenant: str
    name: str
    version: int
    status: str
    """Such as `healthy`, `updating`, `canary`, `degraded` or `stopped`."""
    desired: int
    ready: int
    view: ServiceView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: ServiceView) -> Self:
        return cls(view.tenant, view.name, view.version, view.status, view.desired, view.ready, view)

    @property
    def instances(self) -> list[ServiceInstanceView]:
        """The unfinished instances. Pass the `run` of one to `Client.logs`."""
        return list(self.view.instances)

    @property
    def leader(self) -> str | None:
        """The name of the instance that holds `leader.lock`, such as `db-1`."""
        return self.view.leader.instance or None


def format_reason(reason: EndReason) -> str:
    if reason.kind == EndReason.KIND_FAILED_EXIT:
        return f"failed(exit code {reason.number})"
    if reason.kind == EndReason.KIND_FAILED_SIGNAL:
        return f"failed(signal {reason.number})"
    if reason.kind == EndReason.KIND_SKIPPED and reason.skip in SkipReason.values():
        return f"skipped({SkipReason.Name(reason.skip).removeprefix('SKIP_REASON_').lower()})"
    # A newer release may add kinds.
    name = next((name for name, kind in EndReason.Kind.items() if kind == reason.kind), "failed")
    return name.removeprefix("KIND_").lower() + (f"({reason.text})" if reason.text else "")


def _status(reason: EndReason | None, *, is_waiting: bool) -> Status:
    if reason:
        return _STATUS_BY_KIND.get(reason.kind, "failed")
    return "waiting" if is_waiting else "running"

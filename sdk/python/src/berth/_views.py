"""Jobs, runs, tenants and other objects, as returned by the servers."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Literal, Self

from ._wire import decode_amounts, spell
from .v1 import placement_pb2 as placement
from .v1 import runs_pb2 as runs
from .v1.events_pb2 import TriggerEventView
from .v1.jobs_pb2 import JobView
from .v1.nodes_pb2 import NodeState, NodeView
from .v1.services_pb2 import ServiceInstanceView, ServiceStatus, ServiceView
from .v1.tenants_pb2 import ERASURE_STATE_COMPLETE, ErasureView, TenantContents, TenantUsage, TenantView
from .v1.tokens_pb2 import TokenView
from .v1.types_pb2 import EndReason, Role, SkipReason, WaitReason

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
            created=view.created_at.ToDatetime(UTC),
            ended=view.ended_at.ToDatetime(UTC) if reason else None,
            view=view,
        )

    @property
    def variables(self) -> dict[str, str]:
        """The tenant's variables that the run uses, as they were when it was created. Empty in lists."""
        return dict(self.view.variables)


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
class WaitingStep:
    """The waiting tasks of one name. `view` is the full API message, including the excluded nodes."""

    task: str
    kind: str
    """The kind of cause, such as `approval`."""
    text: str
    advice: list[str]
    """What would let the next task start."""
    view: placement.WaitingStep = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: placement.WaitingStep) -> Self:
        return cls(view.task, spell(WaitReason.Kind, view.kind), view.text, list(view.advice), view)


@dataclass(frozen=True)
class Why:
    """Why a run is waiting. `view` is the full API message, including quotas and preemptions."""

    steps: list[WaitingStep]
    """The first 20. Those that wait for a node come first."""
    starting: dict[str, str]
    """By task name, what keeps a node from starting it, such as a store of secrets that is unreachable."""
    view: placement.WhyReply = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: placement.WhyReply, starting: dict[str, str]) -> Self:
        return cls(list(map(WaitingStep.from_view, view.steps)), starting, view)


@dataclass(frozen=True)
class Emitted:
    """A delivered event. `jobs` have accepted it, and `duplicates` had already received it."""

    id: str
    jobs: list[str]
    duplicates: list[str]


@dataclass(frozen=True)
class Event:
    """An event that a job has received. That of a new file has no `name`, and a queued one no `run`."""

    name: str | None
    id: str
    data: str
    time: datetime
    run: str | None

    @classmethod
    def from_view(cls, view: TriggerEventView) -> Self:
        return cls(view.name or None, view.id, view.data, view.time.ToDatetime(UTC), view.run or None)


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
        status = spell(ServiceStatus, view.status)
        return cls(view.tenant, view.name, view.version, status, view.desired, view.ready, view)

    @property
    def instances(self) -> list[ServiceInstanceView]:
        """The unfinished instances. Pass the `run` of one to `Client.logs`."""
        return list(self.view.instances)

    @property
    def leader(self) -> str | None:
        """The name of the instance that holds `leader.lock`, such as `db-1`."""
        return self.view.leader.instance or None


@dataclass(frozen=True)
class JobInfo:
    """A registered job. It is `enabled` unless it was stopped. `view` is the full API message."""

    tenant: str
    name: str
    version: int
    enabled: bool
    paused: bool
    next_fire: datetime | None
    active_runs: int
    view: JobView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: JobView) -> Self:
        return cls(
            tenant=view.tenant,
            name=view.name,
            version=view.version,
            enabled=view.enabled,
            paused=view.HasField("pause"),
            next_fire=view.next_fire_at.ToDatetime(UTC) if view.HasField("next_fire_at") else None,
            active_runs=view.active_runs,
            view=view,
        )


@dataclass(frozen=True)
class ErasurePreview:
    """The tenants that an erasure would delete, and the sum of their contents. `id` is that of the first."""

    id: str
    tenants: list[str]
    contents: TenantContents


@dataclass(frozen=True)
class Erasure:
    """The erasure of a deleted tenant. The pending hosts have yet to delete its files."""

    name: str
    id: str
    complete: bool
    pending_nodes: list[str]
    pending_servers: list[int]
    name_reserved: bool
    view: ErasureView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: ErasureView) -> Self:
        return cls(
            name=view.name,
            id=view.id,
            complete=view.state == ERASURE_STATE_COMPLETE,
            pending_nodes=list(view.pending_nodes),
            pending_servers=list(view.pending_servers),
            name_reserved=view.name_reserved,
            view=view,
        )


@dataclass(frozen=True)
class Tenant:
    """A tenant. Amounts are in cores, bytes or whole units. `view` is the full API message."""

    name: str
    id: str
    parent: str | None
    weight: float
    guarantee: dict[str, float]
    limit: dict[str, float]
    used: dict[str, float]
    view: TenantView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: TenantView) -> Self:
        return cls(
            name=view.name,
            id=view.id,
            parent=view.parent or None,
            weight=view.weight,
            guarantee=decode_amounts(view.policy.guarantee),
            limit=decode_amounts(view.limit),
            used=decode_amounts(view.used),
            view=view,
        )


@dataclass(frozen=True)
class Usage:
    """What a tenant's own jobs were allocated on one UTC day.

    `allocated_seconds` has cpu in core-seconds, memory in byte-seconds, and others in unit-seconds. It omits
    resources that were not used.
    """

    tenant: str
    tenant_id: str
    parent: str | None
    deleted: bool
    day: date
    allocated_seconds: dict[str, Decimal]
    preempted: int
    view: TenantUsage = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: TenantUsage) -> Self:
        return cls(
            tenant=view.tenant,
            tenant_id=view.tenant_id,
            parent=view.parent or None,
            deleted=view.deleted,
            day=date.fromisoformat(view.day),
            allocated_seconds={name: Decimal(amount) for name, amount in view.allocated_seconds.items()},
            preempted=view.preempted,
            view=view,
        )


@dataclass(frozen=True)
class TokenInfo:
    """A token, without its secret. A cluster-wide token has no `tenant`."""

    tenant: str | None
    name: str
    role: str
    created: datetime
    expires: datetime | None
    last_used: datetime | None
    view: TokenView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: TokenView) -> Self:
        return cls(
            tenant=view.tenant or None,
            name=view.name,
            role=spell(Role, view.role),
            created=view.created_at.ToDatetime(UTC),
            expires=view.expires_at.ToDatetime(UTC) if view.HasField("expires_at") else None,
            last_used=view.last_used_at.ToDatetime(UTC) if view.HasField("last_used_at") else None,
            view=view,
        )


@dataclass(frozen=True)
class Node:
    """A node, whose `state` is `ready` or `lost`. Amounts are in cores, bytes or whole units."""

    name: str
    state: str
    draining: bool
    capacity: dict[str, float]
    used: dict[str, float]
    attributes: dict[str, str]
    view: NodeView = field(repr=False, compare=False)

    @classmethod
    def from_view(cls, view: NodeView) -> Self:
        return cls(
            name=view.name,
            state=spell(NodeState, view.state),
            draining=view.HasField("drain"),
            capacity=decode_amounts(view.facts.capacity),
            used=decode_amounts(view.used),
            attributes=dict(view.facts.attributes),
            view=view,
        )


def format_reason(reason: EndReason) -> str:
    if reason.kind == EndReason.KIND_FAILED_EXIT:
        return f"failed(exit code {reason.number})"
    if reason.kind == EndReason.KIND_FAILED_SIGNAL:
        return f"failed(signal {reason.number})"
    if reason.kind == EndReason.KIND_SKIPPED:
        return f"skipped({spell(SkipReason, reason.skip)})"
    return spell(EndReason.Kind, reason.kind) + (f"({reason.text})" if reason.text else "")


def _status(reason: EndReason | None, *, is_waiting: bool) -> Status:
    if reason:
        return _STATUS_BY_KIND.get(reason.kind, "failed")
    return "waiting" if is_waiting else "running"

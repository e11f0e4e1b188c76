"""Tests retries and resumed streams against scripted responses.

Each list passed to `script` is what one request receives. In a watch, `snapshot(run, index)` shows an active
run at a log index, a mark completes a series of snapshots, and a gap says that events were lost.
"""

import asyncio
from collections.abc import AsyncIterator
from itertools import islice
from typing import Any

import pytest
from grpclib.const import Status
from grpclib.exceptions import GRPCError

import berth
from berth._errors import LogsUnavailable
from berth._logs import LogReader
from berth._pool import Pool
from berth._retry import TransportError
from berth.v1 import jobs_pb2, keys_pb2, runs_pb2, stubs, tenants_pb2
from berth.v1.logs_pb2 import LogChunk, LogEnd

LOST = TransportError("connection lost", sent=True)


def script(monkeypatch: pytest.MonkeyPatch, *attempts: list[Any]) -> list[Any]:
    """Sets the responses and errors of each attempt, repeating the last. Returns the request log."""
    requests: list[Any] = []

    async def attempt(
        pool: Pool, _address: str, _method: object, request: Any, *_: object
    ) -> AsyncIterator[Any]:
        pool._state.has_answered = True
        requests.append(request)
        for response in attempts[min(len(requests), len(attempts)) - 1]:
            if isinstance(response, Exception):
                raise response
            yield response

    monkeypatch.setattr(Pool, "_attempt", attempt)
    return requests


def connect() -> berth.Client:
    return berth.Client(["a:1", "b:1"], tenant="acme", timeout=0.3)


def change(**fields: Any) -> runs_pb2.WatchRunsReply:
    return runs_pb2.WatchRunsReply(**fields)


def snapshot(run: str, index: int) -> runs_pb2.WatchRunsReply:
    view = runs_pb2.RunView(id=run, state="RUN_STATE_ACTIVE", status="RUN_STATUS_RUNNING")
    return change(snapshot={"run": view, "as_of": {"index": index}})


@pytest.mark.parametrize("has_gap", [True, False])
def test_watch_reports_runs_that_ended_in_an_outage(monkeypatch: pytest.MonkeyPatch, has_gap: bool) -> None:
    # Three runs are active before the connection is lost, and only one of them afterwards. The client must
    # look up the other two (the third and fourth requests), and yield the failed one as its fourth item.
    before = [snapshot(run, 1) for run in ("active", "deleted", "failed")]
    after = [snapshot("active", 2), change(mark={"as_of": {"index": 2}}), snapshot("later", 3)]
    if has_gap:
        before.append(change(mark={"as_of": {"index": 1}}))
        after.insert(0, change(gap={}))
    failed = runs_pb2.RunView(id="failed", state="RUN_STATE_ENDED", status="RUN_STATUS_FAILED")
    requests = script(
        monkeypatch,
        [*before, LOST],
        after,
        [berth.NotFound("deleted")],
        [runs_pb2.GetRunReply(run=failed)],
        [LOST],
    )

    with connect() as client:
        last = list(islice(client.watch_runs(), 4))[-1]
    assert (last.id, last.status) == ("failed", "failed")
    assert [request.run for request in requests[2:4]] == ["deleted", "failed"]


def test_watch_lists_the_runs_that_began_and_ended_in_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    def mark(second: int) -> runs_pb2.WatchRunsReply:
        return change(mark={"as_of": {"index": second}, "time": {"seconds": second}})

    def ended(run: str, second: int) -> runs_pb2.RunView:
        view = runs_pb2.RunView(id=run, state="RUN_STATE_ENDED", status="RUN_STATUS_SUCCEEDED")
        view.ended_at.FromSeconds(second)
        return view

    # The end of `later` is left to its event.
    listed = [ended("later", 30), ended("brief", 16), ended("known", 15)]
    requests = script(
        monkeypatch,
        [snapshot("known", 10), mark(10), change(gap={}), mark(20), snapshot("next", 21)],
        [runs_pb2.ListRunsReply(runs=listed)],
        [LOST],
    )

    with connect() as client:
        runs = [(run.id, bool(run.ended)) for run in islice(client.watch_runs(), 4)]
    assert runs == [("known", False), ("known", True), ("brief", True), ("next", False)]
    assert requests[1].since.seconds == 10


def test_key_of_a_request_is_never_offered_as_an_argument(monkeypatch: pytest.MonkeyPatch) -> None:
    script(monkeypatch, [LOST])
    request = jobs_pb2.SubmitRequest(idempotency_key=b"key")

    with pytest.raises(berth.OutcomeUnknown, match="same request again") as raised:
        connect().call(stubs.Jobs.Submit, request)
    assert not raised.value.idempotency_key
    with pytest.raises(berth.Invalid):
        connect().call(stubs.Jobs.Submit, request, idempotency_key="other")


def test_rotation_is_retried_only_until_it_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    # The first attempt was never sent, so a second follows. That one may have rotated the key, so no third
    # does.
    requests = script(monkeypatch, [TransportError("connection refused", sent=False)], [LOST])
    with pytest.raises(berth.OutcomeUnknown):
        connect().call(stubs.Keys.RotateAuthority, keys_pb2.RotateAuthorityRequest())
    assert len(requests) == 2


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (TransportError("wrong certificate", sent=False, permanent=True), berth.Unavailable),
        (GRPCError(Status.UNIMPLEMENTED), berth.Unavailable),
        (GRPCError(Status.UNAUTHENTICATED), berth.Denied),
        (GRPCError(Status.INTERNAL), berth.Internal),
        (LOST, TimeoutError),
    ],
)
def test_wait_gives_up_only_on_permanent_failures(
    monkeypatch: pytest.MonkeyPatch, failure: Exception, expected: type[Exception]
) -> None:
    script(monkeypatch, [failure])
    with pytest.raises(expected):
        connect().wait("0", timeout=0.6 if failure is LOST else 30)


def test_log_that_has_begun_waits_for_its_node(monkeypatch: pytest.MonkeyPatch) -> None:
    script(
        monkeypatch,
        [LogChunk(data=b"a"), LogsUnavailable("no node")],
        [LogChunk(offset=1, data=b"b"), LogChunk(end=LogEnd())],
    )

    async def read() -> bytes:
        reader = LogReader(berth.AsyncClient("a:1")._pool, "0", None, follow=False)
        source = berth.LogLine("say", None, 1, "stdout", "")
        return b"".join([data async for data, _ in reader._chunks(source)])

    assert asyncio.run(read()) == b"ab"


def test_lists_request_full_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = script(monkeypatch, [tenants_pb2.ListTenantsReply()])
    assert not list(connect().tenants())
    assert requests[0].page_size == 1000

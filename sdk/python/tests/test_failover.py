"""The client's behavior when servers die, hang or are overloaded.

A failed write raises `Unavailable` if it was certainly not applied, and `OutcomeUnknown` if it may have been.
SIGSTOP simulates a server that hangs with its connections open. `shell(name, script)` is a job with one task,
`work`. `cluster.gate(name)` is a shell command that blocks until `cluster.open(name)` is called.

`RetryState(addresses, key)` is the retry policy of one request. Its `on_failure(address, error, remaining_s)`
returns `NextAttempt(address, delay_s)`, or raises the final error.
"""

import asyncio
import signal
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from cluster import Cluster, fake, free_address, shell, wait_until
from grpclib.const import Status
from grpclib.exceptions import GRPCError

import berth
from berth import _runs
from berth._logs import LogReader
from berth._pool import Pool
from berth._retry import NextAttempt, RetryState, TransportError
from berth.v1 import runs_pb2, stubs
from berth.v1.errors_pb2 import ErrorDetail
from berth.v1.logs_pb2 import LogChunk, LogEnd


@pytest.fixture
def servers(cluster: Cluster) -> Iterator[list[str]]:
    """The server addresses, leader first. The leader is restarted after the test."""
    servers = cluster.leader_first()
    yield servers
    cluster.kill(servers[0])
    cluster.start_server(servers[0])


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hanging"])
def test_leader_failover_loses_and_duplicates_nothing(
    cluster: Cluster, servers: list[str], fault: int
) -> None:
    name = f"fault-{fault}"
    quick = berth.Job(f"{name}-quick")
    quick.add("work", **fake())

    async def work() -> None:
        async with berth.AsyncClient(servers, token=cluster.token, timeout=60) as client:
            await client.apply(quick)

            # The task blocks in the middle of the line "two", so the log must resume at the exact byte.
            run = await client.start(shell(name, f"printf 'one\\ntw'; {cluster.gate(name)}; echo o"))
            waiter, lines = asyncio.create_task(client.wait(run)), client.logs(run, follow=True)
            assert (await anext(lines)).text == "one"
            started: list[str] = []

            async def submit() -> None:
                for _ in range(4):
                    started.append(await client.start(quick.name))
                    if len(started) == 7:
                        cluster.processes[servers[0]].send_signal(fault)

            # Five submitters start four runs each. The leader fails after 7 of the 20, with others in flight.
            await asyncio.gather(*(submit() for _ in range(5)))
            cluster.open(name)
            async with asyncio.timeout(25):
                assert [line.text async for line in lines] == ["two"]
            assert (await waiter).status == "succeeded"
            assert sorted([r.id async for r in client.runs(quick.name)]) == sorted(started)

    asyncio.run(work())


def test_timed_out_write_can_be_retried_with_its_key(client: berth.Client, cluster: Cluster) -> None:
    leader = cluster.leader_first()[0]
    short_timeout = berth.Client(leader, token=cluster.token, timeout=3)
    short_timeout.apply(shell("unknown-outcome", "true"))
    cluster.processes[leader].send_signal(signal.SIGSTOP)
    try:
        with pytest.raises(berth.OutcomeUnknown) as raised:
            short_timeout.start("unknown-outcome")
    finally:
        cluster.processes[leader].send_signal(signal.SIGCONT)
    run = client.run("unknown-outcome", idempotency_key=raised.value.idempotency_key)
    assert list(client.runs("unknown-outcome")) == [run]


def test_unsent_write_is_unavailable_not_unknown() -> None:
    with pytest.raises(berth.Unavailable, match="connection refused"):
        berth.Client(free_address(), timeout=0.5).cancel("0")


def test_write_with_own_key_is_unknown_until_a_leader_answers() -> None:
    # Nothing is sent here, but the caller may have used its own key in an earlier call.
    client = berth.Client(free_address(), timeout=0.5)
    with pytest.raises(berth.OutcomeUnknown) as raised:
        client.start(shell("repeated", "true"), idempotency_key="k")
    assert raised.value.idempotency_key == "k"
    with pytest.raises(berth.Unavailable):
        client.run(shell("repeated", "true"))


def test_started_run_never_raises_unavailable(client: berth.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def outage(*_: object) -> None:
        raise berth.Unavailable("no server accepted the request")

    job = shell("unwatched", "true")
    with monkeypatch.context() as patch, pytest.raises(berth.OutcomeUnknown) as raised:
        patch.setattr(_runs, "wait", outage)
        client.run(job)
    assert client.run(job, idempotency_key=raised.value.idempotency_key).id == raised.value.run


def test_short_timeout_allows_second_server(cluster: Cluster) -> None:
    leader, _, follower = cluster.leader_first()
    cluster.processes[follower].send_signal(signal.SIGSTOP)
    try:
        with pytest.raises(berth.NotFound):
            berth.Client([follower, leader], token=cluster.token, timeout=2).get("0" * 26)
    finally:
        cluster.processes[follower].send_signal(signal.SIGCONT)


def test_logs_wait_for_agent_while_attempt_runs(
    client: berth.Client, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_running, results = LogReader._is_running, []

    async def recording(reader: LogReader, source: berth.LogLine) -> bool:
        results.append(await is_running(reader, source))
        return results[-1]

    monkeypatch.setattr(LogReader, "_is_running", recording)
    run = client.start(shell("agent-down", f"echo one; {cluster.gate('agent-down')}; echo two"))
    lines = berth.Client(cluster.leader_first()[0], token=cluster.token, timeout=3).logs(run, follow=True)
    assert next(lines).text == "one"

    # When stdout and stderr time out, each asks whether the attempt is running, and must then keep waiting.
    cluster.kill("agent")
    try:
        wait_until("the timeout of both streams", lambda: len(results) >= 2)
    finally:
        cluster.start_agent()
        cluster.open("agent-down")
    assert all(results[:2])
    assert [line.text for line in lines] == ["two"]


def test_reports_gap_of_unknown_size(client: berth.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def truncated_stream(*_: object) -> AsyncIterator[LogChunk]:
        # A size of 1 is the sentinel for "unknown".
        yield LogChunk(gap_bytes=1)
        yield LogChunk(end=LogEnd())

    run = client.run(shell("gap", "true"))
    monkeypatch.setattr(Pool, "stream", truncated_stream)
    assert "unknown amount" in next(client.logs(run)).text


def grpc_error(error: str, leader: str = "", after_ms: int = 0) -> GRPCError:
    detail = ErrorDetail(error=f"ERROR_CODE_{error}", leader_address=leader)
    detail.retry_after.FromMilliseconds(after_ms)
    return GRPCError(Status.UNAVAILABLE, error, detail)


def test_only_waiting_calls_wait_for_the_resume(
    client: berth.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = client.run(shell("recovered", "echo done"))
    attempt = Pool._attempt
    errors: list[GRPCError] = []

    def restored(*arguments: Any) -> object:
        if errors:
            raise errors.pop()
        return attempt(*arguments)

    monkeypatch.setattr(Pool, "_attempt", restored)

    # A cluster that was restored from a backup answers like this until an operator resumes it. `get` fails on
    # the first error, and `wait` sits out the other two.
    errors.extend(grpc_error("AWAITING_RESUME", after_ms=1) for _ in range(3))
    with pytest.raises(berth.Unavailable):
        client.get(run.id)
    assert client.wait(run.id).id == run.id
    errors.append(grpc_error("AWAITING_RESUME", after_ms=1))
    assert [line.text for line in client.logs(run, follow=True)] == ["done"]


def test_only_waits_and_streams_outlast_an_outage(
    client: berth.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    run = client.run(shell("outlasted", "echo done"))
    attempt = Pool._attempt
    errors: list[GRPCError] = []

    def interrupted(*arguments: Any) -> object:
        if errors:
            raise errors.pop()
        return attempt(*arguments)

    def begin_outage() -> None:
        # Each of these errors uses up a whole deadline.
        errors[:] = [grpc_error("OVERLOADED", after_ms=100_000) for _ in range(3)]

    monkeypatch.setattr(Pool, "_attempt", interrupted)
    monkeypatch.setattr("berth._pool._RECONNECT_DELAY_S", 0)

    begin_outage()
    assert client.wait(run) == run
    assert caplog.text.count("lost contact") == 1

    begin_outage()
    assert [line.text for line in client.logs(run, follow=True)] == ["done"]

    begin_outage()
    with pytest.raises(berth.NotFound):
        client.wait_for_service("absent")

    begin_outage()
    with pytest.raises(berth.Unavailable):
        client.get(run)
    with pytest.raises(berth.Unavailable):
        client.cancel(run)


def test_wait_outlasts_the_restart_of_its_only_server(
    client: berth.Client, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    run = client.start(shell("restarted", cluster.gate("restarted")))
    server = cluster.leader_first()[-1]

    with berth.Client(server, token=cluster.token, timeout=2) as watcher:
        changes = watcher.watch(run)
        assert not next(changes).ended

        cluster.kill(server)
        try:
            wait_until("the client's deadline", lambda: "lost contact" in caplog.text)
        finally:
            cluster.start_server(server)
            cluster.open("restarted")
        assert list(changes)[-1].status == "succeeded"


def test_wait_fails_if_no_server_has_ever_answered() -> None:
    with pytest.raises(berth.Unavailable, match="connection refused"):
        berth.Client(free_address(), timeout=0.3).wait("0", timeout=30)


def test_broken_stream_of_a_stub_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    async def broken(*_: object) -> AsyncIterator[runs_pb2.WatchRunsReply]:
        yield runs_pb2.WatchRunsReply()
        raise TransportError("connection lost", sent=True)

    monkeypatch.setattr(Pool, "_attempt", broken)
    replies = berth.Client(["a:1", "b:1"]).stream(stubs.Runs.Watch, runs_pb2.WatchRunsRequest())
    next(replies)
    with pytest.raises(berth.Unavailable, match="connection lost"):
        next(replies)


def test_stream_of_a_stub_fails_if_its_server_hangs(cluster: Cluster) -> None:
    server = cluster.leader_first()[-1]
    with berth.Client(server, token=cluster.token, timeout=2) as client:
        replies = client.stream(stubs.Runs.Watch, runs_pb2.WatchRunsRequest())
        next(replies)

        cluster.processes[server].send_signal(signal.SIGSTOP)
        try:
            with pytest.raises(berth.Unavailable, match="timed out"):
                list(replies)
        finally:
            cluster.processes[server].send_signal(signal.SIGCONT)


def test_tries_leader_hint_first_and_all_servers_before_backoff() -> None:
    retry = RetryState(["a", "b", "c"], None)
    assert retry.on_failure("a", grpc_error("NOT_LEADER", "c"), 9) == NextAttempt("c", 0)

    # The hint names a server that this round has already tried, so the untried one comes first.
    assert retry.on_failure("c", grpc_error("NOT_LEADER", "a"), 9) == NextAttempt("b", 0)
    assert retry.on_failure("b", grpc_error("NO_LEADER"), 9).delay_s > 0
    assert retry.on_failure("a", grpc_error("OVERLOADED", after_ms=2000), 9) == NextAttempt("a", 2)


@pytest.mark.parametrize(
    ("error", "if_unsent", "if_sent"),
    [
        ("FULL", berth.Full, berth.OutcomeUnknown),
        ("OVERLOADED", berth.Unavailable, berth.OutcomeUnknown),
        ("UNKNOWN_JOB", berth.NotFound, berth.NotFound),
    ],
)
def test_only_committed_rejection_resolves_unknown_outcome(
    error: str, if_unsent: type[Exception], if_sent: type[Exception]
) -> None:
    # `sent` says whether the first attempt reached a server. Of the second attempt's errors, only UNKNOWN_JOB
    # shows that the first had no effect.
    for sent, expected in [(False, if_unsent), (True, if_sent)]:
        retry = RetryState(["a", "b"], "key")
        retry.on_failure("a", TransportError("connection lost", sent=sent), 9)
        with pytest.raises(expected):
            retry.on_failure("b", grpc_error(error), 0.1)

import asyncio
import signal
from collections.abc import AsyncIterator, Iterator

import pytest
from cluster import Cluster, free_address, shell, until
from grpclib.const import Status
from grpclib.exceptions import GRPCError

import berth
from berth import _runs
from berth._logs import Reading
from berth._pool import Pool
from berth._round import Broken, Next, Round
from berth.v1.errors_pb2 import ErrorDetail
from berth.v1.logs_pb2 import LogChunk, LogEnd


@pytest.fixture
def servers(cluster: Cluster) -> Iterator[list[str]]:
    """The first one leads. It is started again after the test."""
    servers = cluster.leader_first()
    yield servers
    cluster.kill(servers[0])
    cluster.start_server(servers[0])


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hanging"])
def test_a_lost_leader_loses_and_doubles_nothing(cluster: Cluster, servers: list[str], fault: int) -> None:
    name = f"fault-{fault}"
    quick = berth.Job(f"{name}-quick")
    quick.add("work", fake={})

    async def work() -> None:
        async with berth.AsyncClient(servers, token=cluster.token, timeout=60) as client:
            await client.apply(quick)
            run = await client.start(shell(name, f"printf 'one\\ntw'; {cluster.gate(name)}; echo o"))
            end, lines = asyncio.create_task(client.wait(run)), client.logs(run, follow=True)
            assert (await anext(lines)).text == "one"
            started: list[str] = []

            async def submit() -> None:
                for _ in range(4):
                    started.append(await client.start(quick.name))
                    if len(started) == 7:
                        cluster.processes[servers[0]].send_signal(fault)

            await asyncio.gather(*(submit() for _ in range(5)))
            cluster.open(name)
            async with asyncio.timeout(25):
                assert [line.text async for line in lines] == ["two"]
            assert (await end).status == "succeeded"
            assert sorted([one.id async for one in client.runs(quick.name)]) == sorted(started)

    asyncio.run(work())


def test_a_write_without_an_answer_is_repeated_with_its_key(client: berth.Client, cluster: Cluster) -> None:
    leader = cluster.leader_first()[0]
    impatient = berth.Client(leader, token=cluster.token, timeout=3)
    impatient.apply(shell("doubt", "true"))
    cluster.processes[leader].send_signal(signal.SIGSTOP)
    try:
        with pytest.raises(berth.OutcomeUnknown) as raised:
            impatient.start("doubt")
    finally:
        cluster.processes[leader].send_signal(signal.SIGCONT)
    run = client.run("doubt", key=raised.value.key)
    assert list(client.runs("doubt")) == [run]


def test_a_write_that_reached_nobody_is_not_in_doubt() -> None:
    with pytest.raises(berth.Unavailable, match="connection refused"):
        berth.Client(free_address(), timeout=0.5).cancel("0")


def test_a_run_that_has_started_is_never_called_unavailable(
    client: berth.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def outage(*_: object) -> None:
        raise berth.Unavailable("no server has taken the request")

    job = shell("unwatched", "true")
    with monkeypatch.context() as patch, pytest.raises(berth.OutcomeUnknown) as raised:
        patch.setattr(_runs, "end", outage)
        client.run(job)
    assert client.run(job, key=raised.value.key).id == raised.value.run


def test_a_short_timeout_leaves_time_for_a_second_server(cluster: Cluster) -> None:
    leader, _, follower = cluster.leader_first()
    cluster.processes[follower].send_signal(signal.SIGSTOP)
    try:
        with pytest.raises(berth.NotFound):
            berth.Client([follower, leader], token=cluster.token, timeout=2).get("0" * 26)
    finally:
        cluster.processes[follower].send_signal(signal.SIGCONT)


def test_logs_wait_for_the_agent_while_the_attempt_runs(
    client: berth.Client, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_running, answers = Reading._is_running, []

    async def noted(reading: Reading, of: berth.Line) -> bool:
        answers.append(await is_running(reading, of))
        return answers[-1]

    monkeypatch.setattr(Reading, "_is_running", noted)
    run = client.start(shell("away", f"echo one; {cluster.gate('away')}; echo two"))
    lines = berth.Client(cluster.leader_first()[0], token=cluster.token, timeout=3).logs(run, follow=True)
    assert next(lines).text == "one"
    cluster.kill("agent")
    try:
        until("the timeout of both streams", lambda: len(answers) >= 2)
    finally:
        cluster.start_agent()
        cluster.open("away")
    assert all(answers[:2])
    assert [line.text for line in lines] == ["two"]


def test_a_gap_of_unknown_size_names_no_size(client: berth.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def cut_off(*_: object) -> AsyncIterator[LogChunk]:
        yield LogChunk(gap_bytes=1)
        yield LogChunk(end=LogEnd())

    run = client.run(shell("gap", "true"))
    monkeypatch.setattr(Pool, "stream", cut_off)
    assert "how much is not known" in next(client.logs(run)).text


def answer(error: str, leader: str = "", after_ms: int = 0) -> GRPCError:
    detail = ErrorDetail(error=f"ERROR_CODE_{error}", leader_address=leader, retry_after_ms=after_ms)
    return GRPCError(Status.UNAVAILABLE, error, detail)


def test_a_named_leader_comes_first_and_all_are_asked_before_a_pause() -> None:
    tries = Round(["a", "b", "c"], None)
    assert tries.after("a", answer("NOT_LEADER", "c"), 9) == Next("c", 0)
    assert tries.after("c", answer("NOT_LEADER", "a"), 9) == Next("b", 0)
    assert tries.after("b", answer("NO_LEADER"), 9).pause_s > 0
    assert tries.after("a", answer("OVERLOADED", after_ms=2000), 9) == Next("a", 2)


@pytest.mark.parametrize(
    ("error", "alone", "in_doubt"),
    [
        ("FULL", berth.Full, berth.OutcomeUnknown),
        ("OVERLOADED", berth.Unavailable, berth.OutcomeUnknown),
        ("UNKNOWN_JOB", berth.NotFound, berth.NotFound),
    ],
)
def test_only_the_log_ends_a_doubt(error: str, alone: type[Exception], in_doubt: type[Exception]) -> None:
    for sent, expected in [(False, alone), (True, in_doubt)]:
        tries = Round(["a", "b"], "key")
        tries.after("a", Broken("broke", sent=sent), 9)
        with pytest.raises(expected):
            tries.after("b", answer(error), 0.1)

"""The synchronous client. It takes its methods, types and docstrings from the async client."""

import functools
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from os import PathLike
from typing import Concatenate, ParamSpec, Self, TypeVar

from ._client import AsyncClient
from ._loop import LoopThread
from ._method import Reply, Request, StreamingMethod, UnaryMethod

P = ParamSpec("P")
R = TypeVar("R")


def _wrap_coroutine(
    method: Callable[Concatenate[AsyncClient, P], Awaitable[R]],
) -> Callable[Concatenate["Client", P], R]:
    @functools.wraps(method)
    def call(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._loop.call(lambda: method(self._client, *args, **kwargs))

    return call


def _wrap_generator(
    method: Callable[Concatenate[AsyncClient, P], AsyncGenerator[R, None]],
) -> Callable[Concatenate["Client", P], Generator[R, None, None]]:
    @functools.wraps(method)
    def iterate(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> Generator[R, None, None]:
        yield from self._loop.iterate(method(self._client, *args, **kwargs))

    return iterate


class Client:
    """A thread-safe connection to a cluster. See `AsyncClient` for the arguments and methods."""

    def __init__(
        self,
        servers: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        context: str | None = None,
        ca_file: str | PathLike[str] | None = None,
        tenant: str | None = None,
        timeout: float = 15,
    ) -> None:
        self._client = AsyncClient(
            servers, token=token, context=context, ca_file=ca_file, tenant=tenant, timeout=timeout
        )
        self._loop = LoopThread(on_stop=self._client.close)
        self._stop = weakref.finalize(self, self._loop.stop)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. Active runs are not affected."""
        self._stop()

    validate = _wrap_coroutine(AsyncClient.validate)
    apply = _wrap_coroutine(AsyncClient.apply)
    set_calendar = _wrap_coroutine(AsyncClient.set_calendar)
    calendars = _wrap_generator(AsyncClient.calendars)
    delete_calendar = _wrap_coroutine(AsyncClient.delete_calendar)
    start = _wrap_coroutine(AsyncClient.start)
    wait = _wrap_coroutine(AsyncClient.wait)
    run = _wrap_coroutine(AsyncClient.run)
    get = _wrap_coroutine(AsyncClient.get)
    runs = _wrap_generator(AsyncClient.runs)
    tasks = _wrap_coroutine(AsyncClient.tasks)
    outputs = _wrap_coroutine(AsyncClient.outputs)
    output_file = _wrap_coroutine(AsyncClient.output_file)
    result = _wrap_coroutine(AsyncClient.result)
    logs = _wrap_generator(AsyncClient.logs)
    cancel = _wrap_coroutine(AsyncClient.cancel)
    retry = _wrap_coroutine(AsyncClient.retry)
    approve = _wrap_coroutine(AsyncClient.approve)
    reject = _wrap_coroutine(AsyncClient.reject)
    set_semaphore = _wrap_coroutine(AsyncClient.set_semaphore)
    semaphores = _wrap_coroutine(AsyncClient.semaphores)
    delete_semaphore = _wrap_coroutine(AsyncClient.delete_semaphore)
    service = _wrap_coroutine(AsyncClient.service)
    services = _wrap_generator(AsyncClient.services)
    wait_for_service = _wrap_coroutine(AsyncClient.wait_for_service)
    scale_service = _wrap_coroutine(AsyncClient.scale_service)
    restart_service = _wrap_coroutine(AsyncClient.restart_service)
    promote_service = _wrap_coroutine(AsyncClient.promote_service)
    rollback_service = _wrap_coroutine(AsyncClient.rollback_service)
    stop_service = _wrap_coroutine(AsyncClient.stop_service)
    delete_service = _wrap_coroutine(AsyncClient.delete_service)
    watch = _wrap_generator(AsyncClient.watch)
    watch_runs = _wrap_generator(AsyncClient.watch_runs)
    mark_task = _wrap_coroutine(AsyncClient.mark_task)
    job = _wrap_coroutine(AsyncClient.job)
    jobs = _wrap_generator(AsyncClient.jobs)
    pause_job = _wrap_coroutine(AsyncClient.pause_job)
    resume_job = _wrap_coroutine(AsyncClient.resume_job)
    stop_job = _wrap_coroutine(AsyncClient.stop_job)
    dismiss_dates = _wrap_coroutine(AsyncClient.dismiss_dates)
    delete_job = _wrap_coroutine(AsyncClient.delete_job)
    rollback_job = _wrap_coroutine(AsyncClient.rollback_job)
    apply_tenant = _wrap_coroutine(AsyncClient.apply_tenant)
    tenant = _wrap_coroutine(AsyncClient.tenant)
    tenants = _wrap_generator(AsyncClient.tenants)
    delete_tenant = _wrap_coroutine(AsyncClient.delete_tenant)
    preview_erasure = _wrap_coroutine(AsyncClient.preview_erasure)
    erase_tenant = _wrap_coroutine(AsyncClient.erase_tenant)
    erasure = _wrap_coroutine(AsyncClient.erasure)
    erasures = _wrap_generator(AsyncClient.erasures)
    wait_for_erasure = _wrap_coroutine(AsyncClient.wait_for_erasure)
    release_tenant_name = _wrap_coroutine(AsyncClient.release_tenant_name)
    usage = _wrap_generator(AsyncClient.usage)
    create_token = _wrap_coroutine(AsyncClient.create_token)
    tokens = _wrap_generator(AsyncClient.tokens)
    revoke_token = _wrap_coroutine(AsyncClient.revoke_token)
    set_secret = _wrap_coroutine(AsyncClient.set_secret)
    secrets = _wrap_generator(AsyncClient.secrets)
    delete_secret = _wrap_coroutine(AsyncClient.delete_secret)
    set_variable = _wrap_coroutine(AsyncClient.set_variable)
    variable = _wrap_coroutine(AsyncClient.variable)
    variables = _wrap_generator(AsyncClient.variables)
    delete_variable = _wrap_coroutine(AsyncClient.delete_variable)
    set_connection = _wrap_coroutine(AsyncClient.set_connection)
    connections = _wrap_generator(AsyncClient.connections)
    delete_connection = _wrap_coroutine(AsyncClient.delete_connection)
    set_channel = _wrap_coroutine(AsyncClient.set_channel)
    channels = _wrap_generator(AsyncClient.channels)
    delete_channel = _wrap_coroutine(AsyncClient.delete_channel)
    test_channel = _wrap_coroutine(AsyncClient.test_channel)
    backfill = _wrap_coroutine(AsyncClient.backfill)
    preview_backfill = _wrap_coroutine(AsyncClient.preview_backfill)
    repair = _wrap_coroutine(AsyncClient.repair)
    preview_repair = _wrap_coroutine(AsyncClient.preview_repair)
    batch = _wrap_coroutine(AsyncClient.batch)
    batches = _wrap_generator(AsyncClient.batches)
    pause_batch = _wrap_coroutine(AsyncClient.pause_batch)
    resume_batch = _wrap_coroutine(AsyncClient.resume_batch)
    cancel_batch = _wrap_coroutine(AsyncClient.cancel_batch)
    wait_for_batch = _wrap_coroutine(AsyncClient.wait_for_batch)
    datasets = _wrap_generator(AsyncClient.datasets)
    lineage = _wrap_coroutine(AsyncClient.lineage)
    emit = _wrap_coroutine(AsyncClient.emit)
    events = _wrap_generator(AsyncClient.events)
    why = _wrap_coroutine(AsyncClient.why)
    node = _wrap_coroutine(AsyncClient.node)
    nodes = _wrap_generator(AsyncClient.nodes)
    drain_node = _wrap_coroutine(AsyncClient.drain_node)
    undrain_node = _wrap_coroutine(AsyncClient.undrain_node)
    remove_node = _wrap_coroutine(AsyncClient.remove_node)

    # The wrappers would lose the type variables of these two.
    def call(
        self, method: UnaryMethod[Request, Reply], request: Request, *, idempotency_key: str | None = None
    ) -> Reply:
        return self._loop.call(lambda: self._client.call(method, request, idempotency_key=idempotency_key))

    def stream(
        self, method: StreamingMethod[Request, Reply], request: Request
    ) -> Generator[Reply, None, None]:
        yield from self._loop.iterate(self._client.stream(method, request))

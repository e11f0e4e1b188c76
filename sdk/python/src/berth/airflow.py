"""An Airflow 3 operator."""

import secrets
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from airflow.sdk import BaseOperator, Connection, Context

from ._errors import Conflict, Error, OutcomeUnknown, RunFailed
from ._spec import Job, Spec
from ._sync import Client

_TIMEOUT_S = 120
"""Long enough for a request to survive a restart of all servers. Following a run outlasts any outage."""


class BerthOperator(BaseOperator):
    """Runs a Berth job, streams its logs, and fails if the run fails. Each Airflow try starts a new run.

    The connection `conn_id` has the servers as its host and a token as its password. Without it, the
    operator finds the cluster in the same way as the CLI. Returns the outputs by task and key, and pushes
    the run ID as the XCom `run`. With `force`, the run ignores the job's concurrency limits and upstream
    jobs.
    """

    template_fields = ("job", "job_params")

    def __init__(
        self,
        *,
        job: Spec | Job | str,
        job_params: Mapping[str, object] | None = None,
        conn_id: str | None = None,
        force: bool = False,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        # Airflow would call a template field that is callable, as a `Job` is, so keep the object elsewhere.
        self.job = job.name if isinstance(job, Job) else job
        self._definition = job if isinstance(job, Job) else None
        self.job_params = job_params
        self.conn_id = conn_id
        self.force = force
        self._active: tuple[Client, Callable[[], str]] | None = None
        """The client, and a function that returns the ID of the possibly active run."""

    def execute(self, context: Context) -> dict[str, dict[str, list[str]]]:
        with self._connect() as client:
            try:
                run = self._start(client, context)
                self.log.info("Started Berth run %s", run)
                context["ti"].xcom_push("run", run)

                for line in client.logs(run, follow=True):
                    self.log.info("%s", line)
                finished = client.wait(run, check=False)
                self._active = None
            finally:
                # The next try must not overlap with this run.
                self.on_kill()

            if finished.status != "succeeded":
                raise RunFailed(finished)
            steps = list(finished.view.steps) if self.do_xcom_push else []
            return {step.name: client.outputs(run, step.name) for step in steps}

    def on_kill(self) -> None:
        if not self._active:
            return

        client, run = self._active
        self._active = None
        try:
            client.cancel(run())
            client.wait(run(), timeout=_TIMEOUT_S, check=False)
        except Conflict as error:
            self.log.info("The run was not cancelled: %s", error)
        except (Error, TimeoutError) as error:
            self.log.error("The run may overlap with the next try: %s", error)

    def _start(self, client: Client, context: Context) -> str:
        """Starts the run, and returns its ID.

        `_active` is set before the request is sent, because the run may start although the response is lost.
        `on_kill` then repeats the request with the same idempotency key, to learn which run to cancel.
        """
        key = secrets.token_hex(16)
        as_of = context.get("logical_date")
        job = self.job if self._definition is None else self._definition
        run = cache(
            lambda: client.start(job, self.job_params, as_of=as_of, force=self.force, idempotency_key=key)
        )

        self._active = client, run
        try:
            return run()
        except Error as error:
            if not isinstance(error, OutcomeUnknown):
                self._active = None
            raise

    def _connect(self) -> Client:
        if not self.conn_id:
            return Client(timeout=_TIMEOUT_S)

        connection = Connection.get(self.conn_id)
        hosts = filter(None, (connection.host or "").split(","))
        servers = [host if ":" in host else f"{host}:{connection.port or 7070}" for host in hosts]
        return Client(servers, token=connection.password, timeout=_TIMEOUT_S)

"""An operator for Airflow 3."""

import secrets
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from airflow.sdk import BaseOperator, Connection, Context

from ._errors import Conflict, Error, OutcomeUnknown, RunFailed
from ._plain import Client
from ._spec import Job, Spec

_TIMEOUT_S = 120
"""A pipeline should outlast a restart of all servers."""


class BerthOperator(BaseOperator):
    """Runs a job, shows its logs, and fails if the run fails. Each try starts a run of its own.

    The connection `conn_id` has the servers as its host, and a token as its password. Without one, the
    operator finds the cluster as the command line does. It returns the outputs by task and key, and pushes
    the id of the run as the XCom `run`.
    """

    template_fields = ("job", "job_params")

    def __init__(
        self,
        *,
        job: Spec | Job | str,
        job_params: Mapping[str, object] | None = None,
        conn_id: str | None = None,
        **others: Any,
    ) -> None:
        super().__init__(**others)
        self.job, self.job_params, self.conn_id = job, job_params, conn_id
        self._active: tuple[Client, Callable[[], str]] | None = None
        """The client, and a function that gives the id of the run that may be active."""

    def execute(self, context: Context) -> dict[str, dict[str, list[str]]]:
        with self._connect() as client:
            try:
                run = self._start(client, context)
                self.log.info("Berth has started run %s", run)
                context["ti"].xcom_push("run", run)
                for line in client.logs(run, follow=True):
                    self.log.info("%s", line)
                ended = client.wait(run, check=False)
                self._active = None
            finally:
                # The next try must not run beside this one.
                self.on_kill()
            if ended.status != "succeeded":
                raise RunFailed(ended)
            steps = list(ended.view.steps) if self.do_xcom_push else []
            return {step.name: client.outputs(run, step.name) for step in steps}

    def on_kill(self) -> None:
        if not self._active:
            return
        (client, run), self._active = self._active, None
        try:
            client.cancel(run())
            client.wait(run(), timeout=_TIMEOUT_S, check=False)
        except Conflict as error:
            self.log.info("The run was not cancelled: %s", error)
        except (Error, TimeoutError) as error:
            self.log.error("The run may go on beside the next try: %s", error)

    def _start(self, client: Client, context: Context) -> str:
        """If the answer gets lost, `on_kill` repeats the request under its key, and so finds the run."""
        key, as_of = secrets.token_hex(16), context.get("logical_date")
        run = cache(lambda: client.start(self.job, self.job_params, as_of=as_of, key=key))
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

"""What this process is doing with job definitions: recording one, exporting a file, or running a task."""

from __future__ import annotations

import os
import sys
from _thread import get_ident

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from types import FrameType
    from typing import Any

    from ._authoring.graph import Graph
    from ._spec import Job

recorders: dict[int, Graph] = {}
"""The graph that each thread is recording."""
defined_jobs: list[Job] | None = None
"""Collects the jobs while the CLI imports the user's module, and is otherwise `None`."""
call: dict[str, Any] | None = None
"""On a node, the function call that this process carries out. Its `root` is the project's directory."""
variables: dict[str, str] | None = None
"""The values of `berth.var` in the task functions that a test calls, and otherwise `None`."""

# Only tasks and their child processes import the copy of this package in an upload. However a child was
# started, it must not record the jobs of the modules that it imports.
_root, _directory = os.path.split(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
if _directory == ".berth":
    call = {"root": _root}


def recorder() -> Graph | None:
    return recorders.get(get_ident())


def running_module() -> dict[str, Any]:
    """Returns the globals of the innermost module whose top-level code is running."""
    frame: FrameType | None = sys._getframe()
    while frame and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return frame.f_globals if frame else {}


def is_in_task_function() -> bool:
    """Tests whether this code runs on a node, other than to import a module or to record a job."""
    return bool(call) and not recorder() and running_module().get("__name__", "__main__") == "__main__"


def call_sites(fields: Iterable[str]) -> dict[str, tuple[str, int]]:
    """Returns the file and line of the current call into the SDK, for each field and for the empty name."""
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("berth."):
        frame = frame.f_back
    return dict.fromkeys(["", *fields], (os.path.abspath(frame.f_code.co_filename), frame.f_lineno))


def own_line(stack: Iterable[tuple[FrameType, int]]) -> str:
    """Returns the first file and line of a stack that are not a library's."""
    from ._project import is_own

    for frame, line in stack:
        if is_own(frame.f_code.co_filename):
            return f"{os.path.basename(frame.f_code.co_filename)}:{line}"
    return "in the job function"


def call_job(job: Any, params: dict[str, object]) -> Any:
    if graph := recorder():
        return graph.add_step(job.name, {"job": {"name": job.name, "params": params}})
    # Airflow's DAG files end with such a call.
    if not params and sys._getframe(2).f_code.co_name == "<module>":
        return job
    raise TypeError(f"calling `{job.name}` does not run it; use `client.run` or the `berth_run` fixture")

"""Reports the exception that ended a task or an export."""

from __future__ import annotations

import atexit
import os
import signal
import sys
from traceback import TracebackException

from .._task import Skip, Stopped
from .._values import CodecError
from . import SKIP_EXIT_CODE

_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
_CAUSES_MAX = 8


def report(error: BaseException, root: str) -> int:
    """Returns the task's exit code."""
    if isinstance(error, Skip):
        print(f"skipped: {error}" if error.args else "skipped", file=sys.stderr)
        return SKIP_EXIT_CODE
    if isinstance(error, CodecError):
        print(f"cannot pass a value between tasks: {error}", file=sys.stderr)
        return 1
    print_traceback(error, root)
    if isinstance(error, Stopped):
        # End as the signal would have, without waiting for the function's threads.
        atexit._run_exitfuncs()
        sys.stdout.flush()
        signal.signal(error.signal_number, signal.SIG_DFL)
        signal.raise_signal(error.signal_number)
    if subject := _describe_missing(error, root):
        print(
            f"{subject} is not among the uploaded files. If Git ignores it, add it to .berthignore with `!`. "
            "If another task writes it, use `${run.dir}`, because each task has its own copy of the project.",
            file=sys.stderr,
        )
    return 1


def _describe_missing(error: BaseException | None, root: str) -> str | None:
    """Names the project's file or module whose absence has caused an error."""
    for _ in range(_CAUSES_MAX):
        if isinstance(error, ModuleNotFoundError):
            return f"The module `{error.name}` is not installed, and"
        if isinstance(error, FileNotFoundError):
            # Libraries such as pyarrow and Polars name the file only in their message.
            path = os.path.abspath(os.fsdecode(error.filename)) if error.filename else None
            if path is None or path.startswith(root + os.sep):
                return f"`{os.path.relpath(path, root)}`" if path else "The file probably"
        error = error and (error.__cause__ or error.__context__)
    return None


def print_traceback(error: BaseException, root: str) -> None:
    """Prints a traceback without the SDK's frames, and with paths relative to the project."""
    trace = TracebackException.from_exception(error)
    hidden = (_PACKAGE, "<frozen importlib")
    trace.stack[:] = [frame for frame in trace.stack if not frame.filename.startswith(hidden)]
    sys.stderr.write("".join(trace.format()).replace(f'File "{root}{os.sep}', 'File "'))

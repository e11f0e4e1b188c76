"""Reports the exception that ended a task or an export."""

from __future__ import annotations

import os
import sys
from traceback import TracebackException

from .._task import Skip
from .._values import CodecError
from . import SKIP_EXIT_CODE

_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep


def report(error: BaseException, root: str) -> int:
    """Returns the task's exit code."""
    if isinstance(error, Skip):
        print(f"skipped: {error}" if error.args else "skipped", file=sys.stderr)
        return SKIP_EXIT_CODE
    if isinstance(error, CodecError):
        print(f"cannot pass a value between tasks: {error}", file=sys.stderr)
    else:
        print_traceback(error, root)
    return 1


def print_traceback(error: BaseException, root: str) -> None:
    """Prints a traceback without the SDK's frames, and with paths relative to the project."""
    trace = TracebackException.from_exception(error)
    hidden = (_PACKAGE, "<frozen importlib")
    trace.stack[:] = [frame for frame in trace.stack if not frame.filename.startswith(hidden)]
    sys.stderr.write("".join(trace.format()).replace(f'File "{root}{os.sep}', 'File "'))

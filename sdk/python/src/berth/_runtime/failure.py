"""Reports the exception that ended a task function, or the CLI's import of a job file.

The log gets a traceback and, for common mistakes, a hint. The message also goes to the node's agent as a
short note. The servers see no exception classes, so the exit code tells them whether the task was skipped, or
raised something that its retry policy lists.
"""

from __future__ import annotations

import atexit
import json
import os
import re
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from traceback import TracebackException, extract_tb, walk_tb

from .. import _context
from .._task import Skip, Stopped
from .._values import CodecError
from . import RETRY_EXIT_CODES, SKIP_EXIT_CODE, imports, retry_flag

_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
_CAUSES_MAX = 8
_NOTE_CHARS_MAX = 1200
"""As JSON, this many characters always fit into a datagram of the progress socket."""
_NOT_UPLOADED = (
    "is not among the uploaded files. If Git ignores it, add it to .berthignore with `!`. "
    "If another task writes it, note that each task has its own copy of the project: in the job function, "
    'pass the shared directory to both as an argument, as in `load("${run.dir}")`.'
)
_VARIABLE = re.compile(r"\$\{(run|params|spec|tasks?)\.[\w.-]+\}")


def report(error: BaseException, root: str) -> int:
    """Returns the task's exit code."""
    if isinstance(error, Skip):
        print(f"skipped: {error}" if error.args else "skipped", file=sys.stderr)
        _set_note(str(error))
        return SKIP_EXIT_CODE

    if isinstance(error, (CodecError, SystemExit)):
        context = "cannot pass a value between tasks: " if isinstance(error, CodecError) else ""
        message = f"{context}{error}"
        print(f"ERROR {message}", file=sys.stderr)
        _set_note(message)
        return 1

    print_traceback(error, root)
    if isinstance(error, Stopped):
        # End as the signal would have, without waiting for the function's threads.
        atexit._run_exitfuncs()
        sys.stdout.flush()
        signal.signal(error.signal_number, signal.SIG_DFL)
        signal.raise_signal(error.signal_number)

    # Unlike `str`, this survives a `__str__` that raises.
    _set_note(str(TracebackException(type(error), error, None)), type(error).__name__)
    if hint := _explain_variable(error, root) or _explain_missing(error, root):
        print(hint, file=sys.stderr)
    return _exit_code(error)


def _exit_code(error: BaseException) -> int:
    """Tells the servers whether the task's `retry` lists the exception's class or one of its bases."""
    flags = (_context.call or {}).get("flags", [])
    classes = {f"{kind.__module__}.{kind.__qualname__}" for kind in type(error).__mro__}
    for key, code in RETRY_EXIT_CODES.items():
        if any(retry_flag(key, name) in flags for name in classes):
            return code
    return 1


def _explain_variable(error: BaseException, root: str) -> str | None:
    """Gives the remedy if the missing path or the code that has failed contains a variable of the spec."""
    texts = [str(error.filename)] if isinstance(error, OSError) else []
    for frame in extract_tb(error.__traceback__):
        if frame.filename.startswith(root + os.sep) and not frame.filename.startswith(_PACKAGE):
            texts.append(frame.line or "")

    if not (variable := _VARIABLE.search("\n".join(texts))):
        return None

    function = (_context.call or {}).get("function", "task").rpartition(".")[2]
    name = variable[0][2:-1]
    argument = f'"{variable[0]}"' if name.endswith(".dir") else f'berth.variable("{name}")'
    return (
        f"`{variable[0]}` is not replaced in a task's code. Add a parameter to `{function}`, and pass it in "
        f"the job function: `{function}({argument})`."
    )


def _set_note(text: str, kind: str = "") -> None:
    """Sets the attempt's progress note, which lists and notifications show with its result."""
    if len(text) > _NOTE_CHARS_MAX:
        # Cut at a line break. The node masks secrets line by line, and would not recognize a truncated line.
        text = text[:_NOTE_CHARS_MAX].rpartition("\n")[0] + " ... (see the log)"

    note = ": ".join(filter(None, (kind, text.strip())))
    datagram = json.dumps({"note": note}, ensure_ascii=False).encode(errors="replace")
    # The log has the same text, so a failure here must not replace the task's own.
    with suppress(KeyError, OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(datagram, os.environ["BERTH_SOCK"])


def _explain_missing(error: BaseException | None, root: str) -> str | None:
    """Gives the remedy if the absence of a module, a program or a project's file has caused an error."""
    for _ in range(_CAUSES_MAX):
        if isinstance(error, ModuleNotFoundError) and error.name:
            if hint := imports.explain_local(error, Path(root)):
                return hint
            if imports.is_in_local_package(error.name, Path(root)):
                return f"The module `{error.name}` {_NOT_UPLOADED}"
            return f"The module `{error.name}` is not installed. Add its package to the task's dependencies."
        if isinstance(error, FileNotFoundError) and (hint := _explain_missing_file(error, root)):
            return hint
        error = error and (error.__cause__ or error.__context__)
    return None


def _explain_missing_file(error: FileNotFoundError, root: str) -> str | None:
    # Libraries such as pyarrow and Polars name the file only in their message.
    if not error.filename:
        return f"The file probably {_NOT_UPLOADED}"

    name = os.fsdecode(error.filename)
    for frame, _ in walk_tb(error.__traceback__):
        # `subprocess` raises this error both for a missing program and for a missing working directory.
        is_spawn = frame.f_globals.get("__name__") == "subprocess" and "cwd" in frame.f_locals
        if is_spawn and os.sep not in name and frame.f_locals["cwd"] != error.filename:
            return f"The program `{name}` is not in PATH. Install it on the node, or as a dependency."

    if not os.path.abspath(name).startswith(root + os.sep):
        return None

    path = os.path.relpath(name, root)
    for directory in (_context.call or {}).get("path", []):
        if directory != "." and os.path.exists(os.path.join(root, directory, path)):
            return (
                f"Tasks start at the top of the upload. Use `{directory}/{path}`, or a path from `__file__`."
            )
    return f"`{path}` {_NOT_UPLOADED}"


def print_traceback(error: BaseException, root: str) -> None:
    """Prints a traceback without the SDK's frames, and with paths relative to the project."""
    trace = TracebackException.from_exception(error)
    hidden = (_PACKAGE, "<frozen importlib")
    trace.stack[:] = [frame for frame in trace.stack if not frame.filename.startswith(hidden)]
    sys.stderr.write("".join(trace.format()).replace(f'File "{root}{os.sep}', 'File "'))

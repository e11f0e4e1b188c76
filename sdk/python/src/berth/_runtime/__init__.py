"""Carries out one function call on a node: imports its module, reads its inputs and writes its result.

Uploads are read-only, so every task compiles what it imports. Whatever some tasks do not need is therefore
in other modules. `_authoring.job` describes the call, in `CALL_FILE`.
"""

from __future__ import annotations

import os
import sys

from .. import _context
from .._values import FILE_PREFIX, RESULT, CodecError, Decoder, Encoder, from_line, to_line

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

DIRECTORY = ".berth-call"
CALL_FILE = f"{DIRECTORY}/call.json"
SKIP_EXIT_CODE = 219
_LOG_FORMAT = "%(levelname)s %(filename)s:%(lineno)d %(message)s"


def main(root: str) -> None:
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    # The arguments only name the function for people, and would confuse its argument parser.
    del sys.argv[1:]
    try:
        _run(root)
    except SystemExit:
        raise
    except BaseException as error:
        from .failure import report

        sys.exit(report(error, root))


def _mirror(source: str, target: str, skip: set[str]) -> None:
    """Makes relative paths reach the project's files, as they do on the author's machine.

    Directories are created rather than linked, because `os.walk` and `Path.rglob` do not follow links.
    """
    for entry in os.scandir(source):
        if entry.name in skip:
            continue
        path = os.path.join(target, entry.name)
        if entry.is_dir():
            os.mkdir(path)
            _mirror(entry.path, path, skip=set())
        else:
            os.symlink(entry.path, path)


def _run(root: str) -> None:
    files = Files(os.path.abspath(DIRECTORY))
    _context.call = call = from_line(_read(CALL_FILE))
    sys.path[1:1] = [os.path.normpath(os.path.join(root, path)) for path in call["path"]]
    _mirror(root, ".", skip={*os.listdir(), ".berth"})
    _context.defined_jobs = []
    __import__(call["module"])
    jobs, _context.defined_jobs = _context.defined_jobs, None
    if "job" in call:
        from .._authoring.job import replayed_function

        function = replayed_function(jobs, call, files.decode(call["captured"]))
    else:
        from .._decorators import TaskFunction

        function = getattr(sys.modules[call["module"]], call["function"])
        function = function.__wrapped__ if isinstance(function, TaskFunction) else function
    _LoggingSetup().start()
    try:
        result = function(*files.decode(call["args"]), **files.decode(call["kwargs"]))
        if type(result).__name__ == "coroutine":
            import asyncio

            result = asyncio.run(result)
    except SystemExit as error:
        if error.code not in (None, 0):
            raise
        # Always write a result, or the results of later indexes would shift.
        result = None
    # Inline results are part of the servers' state, so the tasks of an array share 16 MiB.
    inline_max = max(256, min(16 << 10, (16 << 20) // int(os.environ["BERTH_TASK_COUNT"])))
    lines = [RESULT + files.store(result, inline_max)]
    if "derived" in call:
        from .derived import output_lines

        lines += output_lines(result, files.decode(call["derived"]), files)
    with open(os.environ["BERTH_OUTPUT"], "a", encoding="utf-8") as output:
        output.writelines(f"{line}\n" for line in lines)


def _read(path: str) -> str:
    with open(path, "rb") as file:
        return file.read().decode()


class Files(Decoder):
    """The call's directory. Decoding replaces references to its input files with their values."""

    def __init__(self, directory: str) -> None:
        super().__init__()
        self._directory, self._written = directory, 0

    def join(self, tag: str, payload: Any) -> Any:
        if tag == "results":
            return self._results(payload)
        if tag == "result":
            name, is_optional = payload
            if not (values := self._results(name)) and not is_optional:
                raise CodecError(
                    f"`{name.replace(':', '.')}` has no result, because its function did not return"
                )
            return values[0] if values else None
        if tag == "text":
            return _read(f"{self._directory}/{payload}")
        if tag in ("parse", "select"):
            from . import derived

            return getattr(derived, tag)(*payload)
        return super().join(tag, payload)

    def _results(self, name: str) -> list[Any]:
        values = []
        for line in _read(f"{self._directory}/{name}/values").splitlines():
            if line.startswith(FILE_PREFIX):
                from .._values import archive

                values.append(archive.read(f"{self._directory}/{name}/{line[len(FILE_PREFIX) :]}"))
            else:
                values.append(Decoder().decode(from_line(line)))
        return values

    def store(self, value: Any, inline_max: int) -> str:
        """Returns what follows the key in an output line."""
        line = to_line((encoder := Encoder()).encode(value))
        if len(line.encode()) <= inline_max and not encoder.attachments:
            return f"={line}"
        from .._values import archive

        name, path = self.new_file()
        archive.write(path, line, encoder.attachments)
        return f"<{name}"

    def new_file(self) -> tuple[str, str]:
        """Returns a path relative to the initial working directory, and its absolute form."""
        self._written += 1
        return f"{DIRECTORY}.{self._written}", f"{self._directory}.{self._written}"


class _LoggingSetup:
    """An import hook that configures `logging`, which is slow to import, only if the task uses it."""

    def start(self) -> None:
        if "logging" in sys.modules:
            sys.modules["logging"].basicConfig(level="INFO", format=_LOG_FORMAT)
        else:
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: object, target: object = None) -> Any:
        if name != "logging":
            return None
        from importlib.machinery import PathFinder

        spec: Any = PathFinder.find_spec(name)
        execute = spec.loader.exec_module

        def exec_module(module: object) -> None:
            execute(module)
            self.start()

        spec.loader.exec_module = exec_module
        return spec

"""Checks what a job takes from this machine's environment, which its tasks do not inherit.

- `check_secrets` refuses a spec that contains the value of a variable that looks like a secret.
- `check_tasks` refuses a task that would see another value than the job function has. It imports the task's
  module in a new process, as a node does, and compares the global variables that the task uses.
"""

from __future__ import annotations

import ast
import builtins
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from traceback import walk_tb
from types import FunctionType, ModuleType
from typing import Any, NoReturn
from urllib.parse import quote, quote_plus

from .. import _context, _project
from .._decorators import _Decorated
from .._errors import GraphError
from .ambient import Observer, place_of
from .frozen import variables_from
from .globals import Reach, follow, state
from .source import ignored, syntax_tree

_SECRET_NAME = re.compile(
    r"((^|_)(PASS|PWD?|PAT|CREDENTIALS?)|PASSW(OR)?D|PASSPHRASE|SECRET|TOKEN|WEBHOOK(_URL)?"
    r"|(API|ACCESS|ACCOUNT|AUTH|ENCRYPTION|LICENSE|MASTER|PRIVATE|SECRET|SIGNING)_?KEY)"
    r"(_(PROD|PRODUCTION|STAGING|DEV|TEST|B64|BASE64|\d+))?$"
)
_AMBIGUOUS_NAME = re.compile(r"(^|_)(PASS|PWD|PAT|KEY|CREDENTIALS?)(_|$)|PASSW|SECRET|TOKEN|APIKEY")
"""Such a variable, as `STRIPE_KEY` or `S3_KEY`, is a secret only if its value looks generated."""
_GENERATED = re.compile(r"(?i)(?=[a-z]*\d)(?=\d*[a-z])[a-z\d]{16}|[a-f\d]{8}(-[a-f\d]{4}){3}-[a-f\d]{12}")
_FILE_NAME = re.compile(r"\.[a-z][a-z\d]{1,6}$|/$")
_HARMLESS_NAME = re.compile(
    r"^PWD$|PUBLIC|_(FILE|PATH|DIR|NAME|URL|PREFIX|ARN)(?<!WEBHOOK_URL)$|(?<!SECRET)_ID$"
    r"|(PRIMARY|FOREIGN|SORT|PARTITION|JOIN|OBJECT|S3|CACHE|ROUTING|IDEMPOTENCY)_KEY"
)
_PASSWORD_IN_VALUE = re.compile(r"://[^/:@\s]*:([^/\s]+)@|(?i:password|pwd|accountkey|sig)=([^;&\s]+)")
_SECRET_LENGTH_MIN = 4
_DISTINCTIVE_LENGTH = 8
"""A shorter secret counts only as a whole word, and only as it is."""
_UNREAD_LENGTH_MIN = 16
"""A shorter value is in the spec by coincidence, unless the job has read its variable."""
_HOST_VARIABLE = re.compile(r"(?i)PATH|HOME|TMPDIR|PWD|LANG|_|.*_PROXY|(BERTH|LC|LD|SSL|XDG)_.*|PYTHON.*")
"""The variables that describe a host, and so should differ on a node."""
_ENVIRONMENT_NAMES = {"environ", "environb", "getenv", "getenvb", "expandvars"}
_DOTENV = ".env"
"""Stands for the `.env` files, which are not uploaded, among the variables that a node lacks."""
_PROBE = f"import json, sys; sys.path[:] = json.loads(sys.argv.pop()); from {__name__} import probe; probe()"
_PROBE_TIMEOUT_SECONDS = 120
_COPIED_BYTES_MAX = 16 << 20
_NOT_COPIED = (".git", ".mypy_cache", "__pycache__", "node_modules")
_FILE_EVENTS = {"open": 1, "os.remove": 1, "os.rename": 2, "os.truncate": 1, "shutil.rmtree": 1}
"""The audit events that can change files, with how many of their arguments are paths."""

_Path = tuple[Any, ...]
"""A path of `Reach`, or `None` and the name of an environment variable."""


def check_secrets(constants: Mapping[str, object], source: str, observer: Observer) -> None:
    """`constants` has what the job's code has put into the spec, by the file and line that did."""
    texts = {origin: json.dumps(value, default=str, skipkeys=True) for origin, value in constants.items()}
    # A copy of the whole environment does not show which variables the job uses. Their names do.
    is_copied = observer.variables.keys() >= os.environ.keys()
    read = set() if is_copied else set(observer.variables)
    if is_copied or not observer.sees_imports:
        words = set(re.findall(r"\w+", " ".join([source, *texts.values()]).upper()))
        read.update(name for name in os.environ if name.upper() in words)

    for name, secret in _secrets():
        if secret in source or (name not in read and len(secret) < _UNREAD_LENGTH_MIN):
            continue

        pattern = re.compile("|".join(_patterns(secret)))
        if origin := next((origin for origin, text in texts.items() if pattern.search(text)), None):
            raise GraphError(
                f"{origin}: this line would store the value of ${name} in the spec, which viewers can read; "
                f'store it with `berth secret set NAME`, set `env={{"{name}": "${{secrets.NAME}}"}}` on the '
                "task, and read it there"
            )


def _secrets() -> Iterator[tuple[str, str]]:
    for name, value in sorted(os.environ.items()):
        yield from ((name, it) for it in _secrets_in(name, value) if len(it) >= _SECRET_LENGTH_MIN)


def _secrets_in(name: str, value: str) -> list[str]:
    """Returns the value of a variable or a JSON field if it is a secret, and the passwords in it."""
    found = [match[1] or match[2] for match in _PASSWORD_IN_VALUE.finditer(value)]
    is_word = value.lower() in ("true", "false", "none", "null") or (value.isdigit() and len(value) < 6)
    is_generated = _GENERATED.search(value) and not _FILE_NAME.search(value)
    is_secret = _SECRET_NAME.search(name.upper()) or (is_generated and _AMBIGUOUS_NAME.search(name.upper()))
    fields = _json_fields(value)
    if found:
        # A short password is often also the name of its user or its database.
        found = [value, *(password for password in found if len(password) > _DISTINCTIVE_LENGTH)]
    elif is_secret and not (is_word or _HARMLESS_NAME.search(name.upper()) or os.path.exists(value)):
        found = [value.strip()]
        if not fields:
            # In a list such as `user:password`, the user comes first.
            user, *others = re.split(r"[:;,|\s]", found[0])
            passwords = [found[0].partition(":")[2], *filter(_GENERATED.match, others)]
            found += [password for password in passwords if password != user]

    # The prefix tells a field `pwd` from the shell's $PWD.
    inner = [(text, _secrets_in(f"_{key}", text)) for key, text in fields]
    public = {text for text, secrets in inner if not secrets}
    return found + [secret for _, secrets in inner for secret in secrets if secret not in public]


def _json_fields(value: str) -> list[tuple[str, str]]:
    """Returns the fields that hold text, at any depth, if a value is JSON."""
    fields: list[tuple[str, object]] = []
    with suppress(ValueError, RecursionError):
        json.loads(value, object_pairs_hook=fields.extend)
    return [(key, text) for key, text in fields if isinstance(text, str)]


def _patterns(secret: str) -> list[str]:
    """Returns patterns for a secret in JSON: as it is, in a URL, and in Base64 as in an HTTP header."""
    in_json = re.escape(json.dumps(secret)[1:-1])
    if len(secret) < _DISTINCTIVE_LENGTH:
        return [rf"(?<![\w-]){in_json}(?![\w-])"]

    # The characters at both ends of Base64 depend on the text around the secret.
    content = os.fsencode(secret)
    encoded = [b64encode(content[start:][: (len(content) - start) // 3 * 3]).decode() for start in range(3)]
    return [in_json, *map(re.escape, [quote(content), quote(content, ""), quote_plus(content), *encoded])]


@dataclass
class Task:
    """A call of a task function."""

    name: str
    function: Any
    module: dict[str, Any]
    """What a node imports for it."""
    env: Mapping[str, object]
    prefixes: tuple[str, ...]
    """What the variables of its connections start with."""
    has_own_image: bool


def check_tasks(tasks: Sequence[Task], job: Any, observer: Observer, root: Path, source: str) -> None:
    words = set(re.findall(r"\w+", source))
    # Pydantic's settings are named after their variables, in any case.
    words |= {word.upper() for word in words} if "BaseSettings" in words else set()
    local = {name for name in os.environ if name in words or name in observer.variables}
    local = {name for name in local if not _HOST_VARIABLE.fullmatch(name)}
    if re.search(r"dotenv|['\"/]\.env", source) and any(root.glob(f"{_DOTENV}*")):
        local.add(_DOTENV)

    # Tasks with the same module and variables share a probe.
    groups: dict[object, list[Task]] = {}
    for task in tasks:
        missing = {name for name in local - task.env.keys() if not name.startswith(task.prefixes)}
        fixed = {
            name: str(value) for name, value in task.env.items() if name in words and "${" not in str(value)
        }
        replaced = {name: value for name, value in fixed.items() if os.environ.get(name) != value}
        if missing or replaced:
            groups.setdefault((id(task.module), frozenset(missing), frozenset(replaced.items())), []).append(
                task
            )

    for (_, missing, replaced), group in groups.items():  # type: ignore[misc]
        reach = Reach(task.function for task in group)
        paths = {**reach.paths, **_defaults(group), **_shared_variables(reach, missing, observer)}
        # Blame first the variables that the source names.
        suspects = sorted(missing, key=lambda name: (name not in words, name == _DOTENV, name))
        _Comparison(group, root, paths, observer).check(dict.fromkeys(suspects))

        # A task may be given its own value, unless the job function also uses what follows from it.
        of_job = Reach([job], enters_tasks=False).paths if replaced else {}
        if shared := {path: place for path, place in paths.items() if path in of_job}:
            _Comparison(group, root, shared, observer).check(dict(replaced))


def _defaults(tasks: Iterable[Task]) -> dict[_Path, tuple[str, int]]:
    """Returns the paths to the default arguments of the task functions that a node imports."""
    functions = (task.function for task in tasks if task.function.__name__ == task.function.__qualname__)
    return {
        (it.__module__, it.__name__): place_of(it.__code__) for it in functions if hasattr(it, "__code__")
    }


def _shared_variables(reach: Reach, names: Iterable[str], observer: Observer) -> dict[_Path, tuple[str, int]]:
    """Returns the variables that both the job's definition and a running task read."""
    trees = (
        []
        if observer.sees_imports
        else [syntax_tree(module["__file__"]) for module in _project.own_modules()]
    )
    at_top = [
        node for tree in trees if tree for node in tree.body if isinstance(node, (ast.Assign, ast.AnnAssign))
    ]
    functions = [place_of(it.__code__) for it in reach.objects.values() if type(it) is FunctionType]
    running = {*functions, *reach.objects}
    classes = {id(it) for it in reach.objects.values() if issubclass(type(it), type)}
    is_read_directly = _uses_environment(node for body in reach.functions.values() for node in body)
    texts = _texts(reach)

    found: dict[_Path, tuple[str, int]] = {}
    for name in sorted(set(names) - {_DOTENV}):
        readers = observer.variables.get(name, set())
        is_read_by_job = name in observer.variables or any(
            _uses_environment([node]) and _find_name(name, [node], False) for node in at_top
        )
        if not is_read_by_job or (running.isdisjoint(readers) and not is_read_directly):
            continue

        may_be_field = not (is_read_directly and classes.isdisjoint(readers))
        places = [
            (function.__code__.co_filename, line)
            for function, body in reach.functions.items()
            if (line := _find_name(name, body, may_be_field))
        ]
        places += [texts[repr(name)]] if readers and repr(name) in texts else []
        # A function that has also read $PATH has copied the whole environment.
        places += [
            it for it in functions if (name, it) in observer.getters and ("PATH", it) not in observer.getters
        ]
        if places:
            found[None, name] = places[0]
    return found


def _texts(reach: Reach) -> dict[str, tuple[str, int]]:
    """Returns the `repr` of what tasks find in global variables and partial functions, each with a line."""
    values = [(follow(path)[-1], place) for path, place in reach.paths.items()]
    values += [(it, values[0][1]) for it in reach.objects.values() if values and type(it) is partial]
    return {text: place for value, place in reversed(values) for text in state(value).values()}


def _uses_environment(nodes: Iterable[ast.AST]) -> bool:
    parts = (part for node in nodes for part in ast.walk(node))
    return any(getattr(part, "attr", getattr(part, "id", "")) in _ENVIRONMENT_NAMES for part in parts)


def _find_name(name: str, nodes: Iterable[ast.AST], may_be_field: bool) -> int | None:
    """Returns a line that names a variable, unless it gives the present value as the default."""
    harmless = set()
    for part in (part for node in nodes for part in ast.walk(node)):
        if isinstance(part, ast.Call) and [getattr(it, "value", None) for it in part.args] == [
            name,
            os.environ[name],
        ]:
            harmless.add(part.args[0])
        elif isinstance(part, ast.Constant) and type(part.value) is str and part not in harmless:
            if part.value == name or re.search(rf"\${{?{re.escape(name)}\b", part.value):
                return part.lineno
        elif (
            may_be_field
            and isinstance(part, ast.Attribute)
            and f"_{name}".upper().endswith(f"_{part.attr}".upper())
        ):
            return part.lineno
    return None


class _Comparison:
    """Compares some paths between this process and one that imports their module with other variables."""

    def __init__(
        self, tasks: Sequence[Task], root: Path, places: Mapping[_Path, tuple[str, int]], observer: Observer
    ) -> None:
        self._tasks = tasks
        self._observer = observer
        self._root = root
        self._places = places

    def check(self, changes: Mapping[str, str | None]) -> None:
        """`changes` has the value of each variable on the nodes, or `None` if it is not set there."""
        if not changes:
            return
        there = self._probe(changes)
        here = [_state_at(path) for path in self._places]
        if there["states"] == here and "error" not in there:
            return

        # What differs even with the same variables, such as a time or an address, is no setting.
        control = self._probe({})
        stable = [mine.items() & theirs.items() for mine, theirs in zip(here, control["states"])]
        if "error" in control:
            there.pop("error", None)

        if problem := self._find_problem(there, stable):
            alone = (
                name for name in changes if self._find_problem(self._probe({name: changes[name]}), stable)
            )
            name = next(alone, next(iter(changes)))
        elif stop := there.get("stop") or control.get("stop"):
            unknown = [
                path for path, mine, theirs in zip(self._places, here, there["states"]) if mine != theirs
            ]
            if not (found := self._find_setting(unknown, changes)):
                return
            path, name = found
            problem = self._describe(path, "may") + f" (Berth cannot compare them, as the import {stop})"
        else:
            return

        if name == _DOTENV:
            cause, remedy = (
                f"`{_DOTENV}` is not uploaded",
                "read its settings with `berth.var`, set them with `env=` or `secrets=` on the task",
            )
        elif changes[name] is not None:
            cause, remedy = f"`env` gives ${name} another value there", "set the same value in both places"
        else:
            is_secret = name in dict(_secrets())
            value = '"${secrets.NAME}"' if is_secret else f'os.environ["{name}"]'
            cause = f"nodes do not have this machine's ${name}"
            remedy = f'set `defaults={{"env": {{"{name}": {value}}}}}` on the job'
            if not is_secret:
                remedy = f'read a variable of the tenant with `berth.var("{name}")`, {remedy}'
        raise GraphError(f"{problem}, because {cause}; {remedy}, or pass the value as an argument")

    def _find_problem(self, reply: Mapping[str, Any], stable: Sequence[set[tuple[str, str]]]) -> str | None:
        # An image can have variables of its own.
        if "error" in reply and not all(task.has_own_image for task in self._tasks):
            return f"{reply['error']}: importing this module would fail in `{self._tasks[0].name}`"

        for path, expected, found in zip(self._places, stable, reply["states"]):
            if expected - found.items() and (found or "stop" not in reply):
                return self._describe(path, "would")
        return None

    def _find_setting(self, paths: Sequence[_Path], names: Iterable[str]) -> tuple[_Path, str] | None:
        """Returns a path that follows from a variable which the job also uses, judging by the source."""
        for name in names:
            pattern = "environ|getenv" if name == _DOTENV else rf"['${{]{re.escape(name)}\b"
            variables = variables_from(f"{pattern}|BaseSettings", self._observer, self._root)
            for path in paths:
                steps = zip(follow(path), path[1:])
                if any(type(it) is ModuleType and (it.__name__, step) in variables for it, step in steps):
                    return path, name
        return None

    def _describe(self, path: _Path, verb: str) -> str:
        file, line = self._places[path]
        place, name = f"{os.path.relpath(file, self._root)}:{line}", ".".join(map(str, path[1:]))
        return f"{place}: a task {verb} see another value of `{name}` than the job function"

    def _copy_project(self, copy: Path) -> None:
        """Leaves out large files, and those that Git ignores unless they are modules or `.env` files."""
        paths: set[str] = set()
        for directory, children, names in os.walk(self._root):
            if "pyvenv.cfg" in names:
                children.clear()
            children[:] = set(children).difference(_NOT_COPIED)
            paths.update(os.path.relpath(os.path.join(directory, name), self._root) for name in names)

        files = {self._root / path for path in paths - ignored(self._root, paths) or paths}
        files.update(
            filter(None, map(_project.file_of, _project.own_modules())), self._root.glob(f"{_DOTENV}*")
        )
        copy.mkdir(parents=True)
        for file in files:
            with suppress(PermissionError):
                if (
                    file.is_relative_to(self._root)
                    and file.is_file()
                    and file.stat().st_size <= _COPIED_BYTES_MAX
                ):
                    target = copy / file.relative_to(self._root)
                    target.parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy(file, target)

    def _probe(self, changes: Mapping[str, str | None]) -> dict[str, Any]:
        """Returns the reply of `probe`, which runs in a copy of the project."""
        module, directories = _project.locate(self._tasks[0].module, self._root)
        main = vars(sys.modules["__main__"])
        paths = [
            [_project.locate(main, self._root)[0], *path[1:]] if path[0] == "__main__" else path
            for path in self._places
        ]
        search_path = [
            str(Path(__file__).parents[2]),
            *map(str, directories),
            *map(os.path.abspath, sys.path),
        ]

        with tempfile.TemporaryDirectory() as scratch, suppress(subprocess.TimeoutExpired):
            root, copy = str(self._root), Path(scratch, "project", self._root.name).resolve()
            self._copy_project(copy)
            moved = (entry.replace(root, str(copy), 1) for entry in search_path)
            search_path = [new if os.path.exists(new) else old for old, new in zip(search_path, moved)]

            reply = Path(scratch, "reply.json").resolve()
            request = {"module": module, "changes": changes, "paths": paths, "reply": str(reply)}
            subprocess.run(
                [sys.executable, "-B", "-c", _PROBE, json.dumps(search_path)],
                input=json.dumps({**request, "root": root, "timeout": _PROBE_TIMEOUT_SECONDS}).encode(),
                cwd=copy,
                env={**os.environ, "PWD": str(copy), "TMPDIR": scratch},
                capture_output=True,
                timeout=_PROBE_TIMEOUT_SECONDS + 10,
            )
            if reply.exists():
                return dict(json.loads(reply.read_text()))
        return {"states": [{} for _ in paths], "stop": "does not finish"}


def _state_at(path: Sequence[Any]) -> dict[str, str]:
    if path[0] is None:
        return state(os.environ.get(path[1]))

    values = follow(path)
    if len(values) < len(path):
        return {}
    value: Any = values[-1]
    return state(value.__wrapped__ if issubclass(type(value), _Decorated) else value, is_deep=True)


def probe() -> None:
    """Imports a module as a task would, and writes the state of some paths. It runs in its own process."""
    request = json.load(sys.stdin)
    for name, value in request["changes"].items():
        os.environ.pop(name, None)
        os.environ.update({} if value is None else {name: value})
    if _DOTENV in request["changes"]:
        _hide_dotenv()

    copy, reply = os.getcwd(), Path(request["reply"])
    lock = threading.RLock()

    def finish(**outcome: str) -> NoReturn:
        with lock:
            states = [_state_at(path) for path in request["paths"]]
            states = [{key: text.replace(copy, request["root"]) for key, text in it.items()} for it in states]
            reply.write_text(json.dumps({"states": states, **outcome}))
            # The module may have started threads.
            os._exit(0)

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        # A script that also submits its job must not do so again.
        if event == "socket.connect":
            finish(stop="connects to a server")
        if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
            return
        for file in arguments[: _FILE_EVENTS.get(event, 0)]:
            path = None if isinstance(file, int) else Path(os.fsdecode(file)).resolve()
            if (
                path
                and not path.is_relative_to(reply.parent)
                and path.parts[1:2] not in [("dev",), ("proc",)]
            ):
                finish(stop=f"writes to {path}")

    sys.addaudithook(audit)
    threading.Timer(request["timeout"], finish, kwargs={"stop": "takes too long"}).start()
    _context.call = {"root": copy}

    try:
        for module in dict.fromkeys([request["module"], *(path[0] for path in request["paths"] if path[0])]):
            __import__(module)
    except BaseException as error:
        place = _context.own_line(reversed(list(walk_tb(error.__traceback__))))
        finish(error=place, stop=f"fails at {place} in a copy of the project")
    finish()


def _hide_dotenv() -> None:
    """Makes the `.env` files empty, unless `.berthignore` adds them to the upload."""
    rules = Path(".berthignore").read_text().split() if os.path.isfile(".berthignore") else []
    original = builtins.open

    def open_uploaded(file: Any, *args: Any, **kwargs: Any) -> Any:
        name = os.path.basename(str(file))
        is_uploaded = any(
            rule.startswith("!") and fnmatch(name, rule[1:].rpartition("/")[2]) for rule in rules
        )
        is_hidden = (name == _DOTENV or name.startswith(f"{_DOTENV}.")) and not is_uploaded
        return original(os.devnull if is_hidden else file, *args, **kwargs)

    builtins.open = io.open = open_uploaded

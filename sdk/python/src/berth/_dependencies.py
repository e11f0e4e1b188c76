"""Resolves a task's dependencies to pins, and installs pins, both with uv (`docs/design/python.md`).

Pins are a requirements file with exact versions and hashes for all platforms. Its local packages are relative
to the uploaded directory, the root. Comments at the top name the required version of Python and the file that
declared the packages. Empty pins mean that the task needs no environment.

Clients resolve, and nodes install. The agent embeds this file, so it imports only Python 3.9's own modules.

`pin` is the client's entry point. For each task's declaration, a `Resolver` finds the manifest, the file that
lists the packages. A script with inline metadata or a uv project is resolved with `uv export` (`_export`),
and a requirements file with `uv pip compile` (`_compile`). If the client cannot resolve, for example because
only tasks have the index's password, it warns and leaves that to each node. `install` builds an environment
from pins.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

PYPROJECT = "pyproject.toml"
REQUIREMENTS = "requirements.txt"
_SDK_NAMES = ("berth-scheduler", "berth")
"""The SDK's distribution, and its import name, which is an unrelated project on PyPI."""
_PYTHON_MINORS = range(9, 15)
"""The versions of Python 3 that pins cover if the project does not say, as far as its packages allow."""
_EXPORT_COMMANDS = {
    "poetry.lock": "uvx --with poetry-plugin-export poetry export --output requirements.txt",
    "pdm.lock": "pdm export --prod --output requirements.txt",
    "Pipfile.lock": "pipenv requirements --hash > requirements.txt",
    "pylock.toml": "uv pip sync pylock.toml && uv pip freeze > requirements.txt",
    "requirements.lock": "cp requirements.lock requirements.txt",
}
"""The lock files that uv cannot resolve from."""
_METADATA = re.compile(r"(?m)^# /// script\r?\n((?:^#(?: .*)?\r?\n)+)^# ///\r?$")
"""A script's inline metadata (PEP 723)."""
_LOCAL = re.compile(r"(?:-e |\S+ @ )?(?:file://(.+?)|([./].*?))( ; .*?)?(?: --hash.*)?")
_REQUIREMENT = re.compile(r"(?m)^(\w[\w.-]*)(?:\[.*?])?(?:==([^\s;]+)|\s*[<>~!;\n]|$)")
"""A package from an index, with its version if that is exact."""
_INDEX_OPTION = r"(?m)^\s*(?:-[if]\b|--(?:index-url|extra-index-url|find-links|no-index|\w+-binary)).*"
_DECLARE_INDEX = "name its index in the project, as with `[[tool.uv.index]]`, or in the task's `index`"
_PIP_VARIABLES = ("INDEX_URL", "EXTRA_INDEX_URL")
_MESSAGE_CHARS_MAX = 8000


class DependencyError(Exception):
    pass


class _NoSolution(DependencyError):
    pass


class _NoUv(DependencyError):
    pass


class Declaration(NamedTuple):
    """The fields of a `python` task that select its packages. Paths are relative to the root."""

    script: str | None = None
    code: str | None = None
    dependencies: str | None = None
    requirements: Sequence[str] = ()
    index_url: str | None = None
    has_password: bool = False
    variables: Sequence[str] = ()
    """The names of the task's variables for uv."""
    previous: str = ""
    """The pins of the registered job. Their versions are kept if they still fit."""


class Uv:
    """Runs uv. With `logs`, its messages also go to stderr as they appear."""

    def __init__(self, program: str | None = None, *, logs: bool = False) -> None:
        # The SDK's own environment may have uv, without being activated.
        search_path = os.pathsep.join([os.environ.get("PATH", ""), os.path.dirname(sys.executable)])
        self.program = program or shutil.which("uv", path=search_path)
        self._logs = logs
        self.environment = {name: value for name, value in os.environ.items() if name != "VIRTUAL_ENV"}
        self.environment["NO_COLOR"] = "1"

    def __call__(self, *arguments: object, cwd: Path) -> str:
        if not self.program:
            raise _NoUv("cannot resolve the dependencies: uv is not installed; run `pip install uv`")

        command = [self.program, *map(str, arguments)]
        messages = ""
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            streams: Any = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": subprocess.PIPE}
            with subprocess.Popen(command, cwd=cwd, env=self.environment, errors="replace", **streams) as uv:
                for line in uv.stderr or ():
                    if self._logs:
                        sys.stderr.write(line)

                    # Keep only the last error, without the progress messages before it.
                    starts_error = re.match("error:|  \u00d7", line)
                    messages = line if starts_error else (messages + line)[-_MESSAGE_CHARS_MAX:]

            if uv.returncode == 0:
                output.seek(0)
                return output.read()

        # uv draws the chain of causes with symbols and box-drawing characters.
        words = re.sub("^error:|[\u00d7\u2500-\u25ff]", "", messages).replace("\n  cause:", ":").split()
        kind = _NoSolution if uv.returncode == 1 else DependencyError
        raise kind(" ".join(words) or f"uv failed with status {uv.returncode}")


def find_project(directory: Path, top: Path) -> Path | None:
    """Returns the nearest directory that may declare dependencies, up to `top`."""
    names = [PYPROJECT, REQUIREMENTS, *_EXPORT_COMMANDS]
    for path in [directory, *directory.parents]:
        if path.is_relative_to(top) and any((path / name).is_file() for name in names):
            return path
    return None


def workspace_root(project: Path, uv: Uv) -> Path:
    return Path(uv("workspace", "dir", cwd=project).strip())


def inline_metadata(text: str) -> str | None:
    """Returns the TOML in a script's metadata block."""
    block = _METADATA.search(text)
    return "".join(f"{line[2:]}\n" for line in block[1].splitlines()) if block else None


def pin(root: Path | None, declarations: Mapping[str, Declaration]) -> tuple[dict[str, str], list[str]]:
    """Resolves a job's declarations on a client. Returns the pins under the same keys, and warnings."""
    files = {}
    warnings: set[str] = set()
    for path, declaration in declarations.items():
        with tempfile.TemporaryDirectory(prefix="berth-") as scratch:
            try:
                pins = _pin(root, declaration, Path(scratch).resolve(), warnings)
            except _Unpinned as cause:
                warnings.add(f"{cause}, so each node resolves the dependencies itself, at some later time")
                continue
        if pins or root:
            files[path] = pins

    return files, sorted(warnings)


class _Unpinned(Exception):
    """Only the nodes can resolve a declaration."""


def _pin(root: Path | None, declaration: Declaration, scratch: Path, warnings: set[str]) -> str:
    uv = Uv()
    if declaration.index_url:
        uv.environment["UV_DEFAULT_INDEX"] = f"berth={declaration.index_url}"

    (scratch / "empty").mkdir()
    resolver = Resolver(root or scratch / "empty", declaration, uv, scratch)
    try:
        pins = _resolve_on_client(resolver, declaration)
    except _Unpinned:
        resolver.check_workspace_is_uploaded()
        raise

    warnings.update(resolver.warnings)
    return pins


def _resolve_on_client(resolver: Resolver, declaration: Declaration) -> str:
    if settings := [name for name in declaration.variables if not name.endswith(("_USERNAME", "_PASSWORD"))]:
        raise _Unpinned(f"a task sets {settings[0]}")

    try:
        pins = resolver.resolve()
    except _NoUv:
        # Only uv can tell whether the project belongs to a workspace whose other members must be uploaded.
        if resolver.manifest and resolver.manifest.name == PYPROJECT:
            raise
        raise _Unpinned("uv is not installed") from None
    except DependencyError as error:
        if (declaration.has_password or declaration.variables) and resolver.has_started:
            raise _Unpinned(f"only tasks have the password of their index ({error})") from None
        hint = "\nIf the packages are on a private index, set UV_DEFAULT_INDEX here as on the nodes."
        raise DependencyError(f"{error}{hint if resolver.has_started else ''}") from None

    if re.search(r"https?://([^/\s]+@|\S*\?)", pins):
        raise _Unpinned("the URL of a package has credentials or a query, which viewers could read in pins")
    return pins


class Resolver:
    """Resolves one declaration. Unless `is_universal`, the pins are only for this machine."""

    def __init__(
        self, root: Path, declaration: Declaration, uv: Uv, scratch: Path, *, is_universal: bool = True
    ) -> None:
        self._root = root.resolve()
        self._declaration = declaration
        self._uv = uv
        self._scratch = scratch
        self._is_universal = is_universal

        # The upload of a job with task functions contains a copy of the SDK, which must not be installed as
        # well.
        ships_sdk = (root / ".berth").is_dir() or declaration.script == ".berth/run.py"
        self._excluded = _SDK_NAMES if ships_sdk else ()
        self._python: str | None = None
        self._inputs: list[bytes] = []
        """The content of the files that affect an installation, besides the pins."""
        self.has_started = False
        """Whether uv is consulting an index."""
        self.warnings: list[str] = []
        self._workspace = self._root
        self._hashes: dict[str, str] = {}
        """The SHA-256 of the files that have been downloaded, by URL."""

        self.manifest, self._script = self._find_manifest()
        self._directory = (self.manifest or self._root / PYPROJECT).parent

    def check_workspace_is_uploaded(self) -> None:
        """A node that sees only one member would look for the others on an index."""
        is_project = self.manifest and self.manifest.name == PYPROJECT and self.manifest.is_file()
        if is_project and _is_inside_project(self._root):
            self._check_uploaded("workspace", workspace_root(self._directory, self._uv))

    def resolve(self) -> str:
        if self._script is not None:
            assert self.manifest
            lines = self._of_script(self.manifest, self._script)
        elif self.manifest and self.manifest.name == PYPROJECT:
            lines = self._of_project(self.manifest.parent)
        else:
            self._python = _lookup(_read_toml(self._root / PYPROJECT), "project", "requires-python")
            lines = self._compile([self.manifest] if self.manifest else [])
        self.has_started = False

        fields = {
            "requires-python": self._python,
            # Viewers can read pins and inline code, but not uploaded scripts.
            "metadata": json.dumps(self._script) if lines and self._script and self._is_inline() else None,
        }
        if self._script is None:
            self._warn_of_setup_files()
            fields["python-version"] = self._preferred_python(has_environment=bool(lines or self._python))
        if lines and self.manifest:
            self._add_inputs(self.manifest.with_name("uv.toml"))
            fields["declared-in"] = self.manifest.relative_to(self._root).as_posix()
            fields["inputs"] = hashlib.sha256(b"\0".join(self._inputs)).hexdigest()

        comments = [f"# {name}: {value}" for name, value in fields.items() if value]
        pins = "".join(f"{line}\n" for line in comments + lines)

        # An index can add files, and so hashes, to a version at any time. Keep the previous pins in that
        # case, so that an unchanged job stays unchanged.
        previous = self._declaration.previous
        return previous if _are_same_packages(pins, previous) else pins

    def _is_inline(self) -> bool:
        return not self._declaration.script and not self._declaration.dependencies

    def _warn_of_setup_files(self) -> None:
        for path in (self._directory / name for name in ("setup.py", "setup.cfg")):
            if not self.manifest and "install_requires" in _read(path):
                self.warnings.append(
                    f"the `install_requires` of {path} are not installed; add a {REQUIREMENTS} with `-e .`"
                )

    def _preferred_python(self, has_environment: bool) -> str | None:
        files = [directory / ".python-version" for directory in (self._directory, self._workspace)]
        version = re.search(r"(?m)^[a-z@-]*(3\.\d+)", "\n".join(map(_read, files)))
        if version and not has_environment:
            self.warnings.append(
                "tasks without dependencies use the node's `python3`, whatever .python-version says; "
                f"set `requires-python` in {PYPROJECT}"
            )
        return version[1] if version and has_environment else None

    def _find_manifest(self) -> tuple[Path | None, str | None]:
        """Returns the file that declares the packages and, if it is a script, its metadata."""
        script = self._declaration.script
        code = self._declaration.code
        explicit = self._declaration.dependencies

        for name in filter(None, [explicit, None if script == ".berth/run.py" else script]):
            if not (self._root / name).is_file():
                raise DependencyError(f"cannot find `{name}` in {self._root}; check the path")

        if explicit and not explicit.endswith(".py"):
            return self._root / explicit, None

        path = self._root / (explicit or script or "__main__.py")
        metadata = inline_metadata(_read(path) if explicit or script else code or "")
        if metadata is not None:
            return path, metadata
        if explicit:
            raise DependencyError(
                f"`{explicit}` has no `# /// script` block; add one, or remove `dependencies`"
            )

        project = find_project(path.parent, self._root)
        if project is None:
            return None, None
        return project / PYPROJECT, None

    def _of_script(self, path: Path, metadata: str) -> list[str]:
        document = _parse_toml(path.name, metadata)
        self._python = document.get("requires-python")
        if not document.get("dependencies") and not self._declaration.requirements:
            return []

        self._inputs.append(metadata.encode())
        lock = path.with_name(f"{path.name}.lock")
        block = "".join(f"# {line}\n" for line in metadata.splitlines())
        return self._export(path, f"# /// script\n{block}# ///\n", lock)

    def _of_project(self, directory: Path) -> list[str]:
        """Resolves a project as uv would or, if it is laid out for pip or another tool, as pip would."""
        pyproject = directory / PYPROJECT
        requirements = directory / REQUIREMENTS
        document = _read_toml(pyproject)
        project = _lookup(document, "project") or {}
        poetry = _lookup(document, "tool", "poetry") or {}
        self._python = _lookup(project, "requires-python")
        self._add_inputs(pyproject)

        # Some pyproject.toml files only configure tools. `declares` is true if this one concerns packages.
        has_dynamic_dependencies = "dependencies" in str(_lookup(project, "dynamic"))
        lists_packages = _lookup(project, "dependencies") or has_dynamic_dependencies
        is_package = "build-system" in document and _has_package(directory, project, poetry)
        is_package = is_package or _lookup(document, "tool", "uv", "package") is True
        has_sources = any(_lookup(document, "tool", "uv", key) for key in ("workspace", "sources", "index"))
        declares = lists_packages or has_sources or (project and is_package)
        is_uv_project = declares or _lookup(project, "name")

        try:
            workspace = workspace_root(directory, self._uv) if is_uv_project else directory
        except DependencyError:
            # A project that is nothing but a name needs neither uv nor a version.
            if declares or _lookup(document, "tool", "uv") or _is_inside_project(directory):
                raise
            is_uv_project = False
            workspace = directory
        self._workspace = workspace

        # The lock file of another tool is only usable through a requirements file that was exported from it.
        foreign = next((name for name in _EXPORT_COMMANDS if (directory / name).is_file()), None)
        if _lookup(poetry, "dependencies") or _lookup(poetry, "source"):
            foreign = foreign or "poetry.lock"

        uses_pip = foreign or (requirements.is_file() and not has_sources and workspace == directory)
        has_uv_lock = declares and (workspace / "uv.lock").is_file()
        if is_uv_project and (has_uv_lock or not uses_pip):
            if requirements.is_file() and not lists_packages:
                self.warnings.append(f"{requirements} is not installed; run `uv add -r {REQUIREMENTS}`")
            return self._export(pyproject, _read(pyproject), workspace / "uv.lock")

        self.manifest = requirements if requirements.is_file() else None
        if foreign:
            _check_export(directory / foreign, requirements, document)

        inputs = [requirements, pyproject] if lists_packages and not foreign else [requirements]
        lines = self._compile(inputs if self.manifest else [])
        own = [self._local(directory, "")] if is_package and (project or poetry) else []
        return list(dict.fromkeys(own + lines))

    def _export(self, manifest: Path, text: str, lock: Path) -> list[str]:
        """Returns what `uv run` would install, without writing to the project."""
        uv = self._uv
        copy = self._shadow(manifest.parent, lock) / manifest.name
        copy.unlink(missing_ok=True)
        copy.write_text(text, "utf-8")

        is_script = manifest.suffix == ".py"
        target = [f"--script={copy}"] if is_script else []
        extras = self._declaration.requirements
        group = [] if is_script else ["--group=berth-task"]
        options = [*(target or ["--no-dev"]), *(f"--prune={name}" for name in self._excluded)]

        def export(kept: Sequence[str], *arguments: str) -> list[str]:
            """Runs `uv export` with the versions in `kept` fixed, and adds the hashes that an index omits."""
            constraints = [f"--upgrade-package={line}" for line in kept]
            output = uv(
                "export", "--no-header", "--no-annotate", *options, *arguments, *constraints, cwd=copy.parent
            )
            lines = self._lines(output, lock.parent)
            hashless = set(lines) & set(_versions(lines))
            if not hashless or not self._is_universal:
                return lines

            resolved = self._scratch / "shadow" / lock.relative_to("/")
            if not resolved.is_file():
                uv("lock", *target, *constraints, cwd=copy.parent)
            settings = self._index_settings(text)
            return [
                self._with_hashes(line, resolved, settings) if line in hashless else line for line in lines
            ]

        def export_with_extras(kept: Sequence[str]) -> list[str]:
            if not extras:
                return export(kept)
            uv("add", "--frozen", "--raw", *target, *group, "--", *extras, cwd=copy.parent)
            return export(kept, *group)

        def export_unlocked(kept: Sequence[str], minor: int | None) -> list[str]:
            """Resolves a manifest that has no lock file, for Python 3.`minor` and later if that is given."""
            # Without a bound, uv would resolve only for this machine's version of Python and later ones.
            bound = rf"\g<0>\n{'# ' if is_script else ''}requires-python = '>=3.{minor}'"
            copy.write_text(
                re.sub(r"(?m)^(\[project]|# /// script)", bound, text, count=1) if minor else text, "utf-8"
            )

            for name in self._excluded:
                with suppress(DependencyError):
                    uv("remove", "--frozen", *target, name, cwd=copy.parent)
            return export_with_extras(kept)

        if not lock.is_file():
            return self._search(export_unlocked)

        # `--frozen` reads the lock file as it is, and `--locked` fails if uv would change it.
        self._add_inputs(lock)
        locked = export([], "--frozen")
        self.has_started = True
        try:
            export([], "--locked")
        except DependencyError:
            # uv also rejects a lock file that was merely made for another index. Resolve again with its
            # versions fixed, and accept it if that gives the same packages.
            script_option = f" --script {manifest.name}" if is_script else ""
            stale = f"{lock} is out of date; run `uv lock{script_option}`"
            try:
                relocked = export(_versions(locked))
            except _NoSolution as error:
                raise DependencyError(f"{stale} ({error})") from None

            is_current = _without_hashes("\n".join(relocked)) == _without_hashes("\n".join(locked))
            self.has_started = is_current
            if not is_current:
                raise DependencyError(stale) from None

        return export_with_extras(_versions(locked)) if extras else locked

    def _index_settings(self, manifest: str) -> str:
        """Returns the text of everything that tells a node where the packages are."""
        paths = [self._directory / "uv.toml", self._workspace / "uv.toml", self._workspace / PYPROJECT]
        uploaded = [_read(path) for path in paths if path.is_relative_to(self._root) and self._script is None]
        text = "\n".join([manifest, f"'{self._declaration.index_url}'", *uploaded])
        # Lock files omit credentials.
        return re.sub(r"(?<=://)[^/\s]+@", "", text)

    def _with_hashes(self, line: str, lock: Path, settings: str) -> str:
        """Adds hashes to a pin that has none, by downloading the package's files.

        This is skipped if `settings` names the package's index, because nodes then use the same one.
        Otherwise a node could install an unrelated package with the same name and version from its own index.
        """
        for package in _read_toml(lock).get("package", []):
            source = _lookup(package, "source", "registry")
            if not source or line.split()[0] != f"{package['name']}=={package['version']}":
                continue

            name = source.rstrip("/") if "://" in source else Path(source).name
            if re.search(rf"""['"/]{re.escape(name)}/?['"]""", settings):
                continue

            for file in filter(None, [*package.get("wheels", []), package.get("sdist")]):
                url = file.get("url") or (lock.parent / source / file["path"]).as_uri()
                try:
                    line += f" --hash=sha256:{self._hash_of(url)}"
                except OSError as error:
                    raise DependencyError(
                        f"cannot hash {package['name']} from {source}: {error}; {_DECLARE_INDEX}"
                    ) from None
        return line

    def _hash_of(self, url: str) -> str:
        """Returns the SHA-256 of a file, which is downloaded only once."""
        from urllib.request import urlopen

        if url not in self._hashes:
            digest = hashlib.sha256()
            with urlopen(url, timeout=60) as content:
                while block := content.read(1 << 20):
                    digest.update(block)
            self._hashes[url] = digest.hexdigest()
        return self._hashes[url]

    def _shadow(self, directory: Path, lock: Path) -> Path:
        """Returns a mirror of a directory in which uv can edit files without touching the project.

        Each directory on the path from `/` is recreated and filled with symlinks to the real entries, so that
        relative paths such as `../lib` still work. The lock file is copied, and `.python-version` is left
        out.
        """
        for level in [*reversed(directory.parents), directory]:
            shadow = self._scratch / "shadow" / level.relative_to("/")
            shadow.unlink(missing_ok=True)
            shadow.mkdir()
            with suppress(PermissionError):
                for entry in level.iterdir():
                    if entry == lock:
                        shutil.copyfile(entry, shadow / entry.name)
                    elif entry.name != ".python-version":
                        (shadow / entry.name).symlink_to(entry)
        return shadow

    def _compile(self, files: Sequence[Path]) -> list[str]:
        """Resolves requirements files as pip would."""
        text = "\n".join(_requirements_texts(files[0], set())) if files else ""
        self._inputs.append(text.encode())
        has_only_comments = not re.search(r"(?m)^\s*[^#\s]", text)
        if has_only_comments and not self._declaration.requirements and len(files) <= 1:
            return []

        for name in _PIP_VARIABLES:
            if os.environ.get(f"PIP_{name}") and not re.search(_INDEX_OPTION, text):
                self._uv.environment.setdefault(f"UV_{name}", os.environ[f"PIP_{name}"])

        base = _pip_directory(self._root, files[0]) if files else self._root
        extras = self._scratch / "extras.txt"
        excludes = self._scratch / "excludes.txt"
        kept_file = self._scratch / "kept.txt"
        output = self._scratch / "pins.txt"
        extras.write_text("\n".join(self._declaration.requirements))
        excludes.write_text("\n".join(self._excluded))

        def run(kept: Sequence[str], minor: int | None) -> list[str]:
            kept_file.write_text("\n".join(kept))
            # uv keeps the hashes that it finds in its output file, so the author's are enforced.
            output.write_text(re.sub(r"(?m)^\s*-(?!-hash).*", "", text) if "--hash" in text else "")

            floor = re.search(r"[>~=]=\s*3\.(\d+)", self._python or "")
            lowest = f"3.{minor or (floor[1] if floor else _PYTHON_MINORS[0])}"
            target = [f"--python={self._python or sys.executable}"]
            if self._is_universal:
                target = ["--universal", f"--python-version={lowest}"]

            options = ["--no-header", "--no-annotate", "--generate-hashes", "--no-python-downloads", *target]
            inputs = [*files, extras, f"--constraints={kept_file}", f"--excludes={excludes}"]
            return self._lines(self._uv("pip", "compile", *options, *inputs, f"-o{output}", cwd=base), base)

        return self._search(run)

    def _search(self, attempt: Callable[[Sequence[str], int | None], list[str]]) -> list[str]:
        """Calls `attempt(kept, minor)` until it finds a solution.

        `kept` has the versions to keep: first those of the previous pins, and then none. `minor` is the
        oldest Python 3 to support. It rises from the lowest, or is `None` if the Python version is already
        determined.
        """
        self.has_started = True
        minors: Sequence[int | None] = [None]
        if self._is_universal and not self._python:
            minors = _PYTHON_MINORS
            self._uv.environment["UV_PYTHON_DOWNLOADS"] = "never"

        previous = _versions(self._declaration.previous.splitlines())
        failure: _NoSolution | None = None
        for kept in [previous, []] if previous else [[]]:
            for minor in minors:
                try:
                    lines = attempt(kept, minor)
                except _NoSolution as error:
                    failure = error
                    continue
                except DependencyError:
                    # This machine may not have this version of Python.
                    if not failure or not minor or minor <= sys.version_info.minor:
                        raise
                    break
                if minor and minor > _PYTHON_MINORS[0]:
                    self._python = f">=3.{minor}"
                return lines

        raise DependencyError(str(failure))

    def _lines(self, output: str, base: Path) -> list[str]:
        """Puts each requirement on one line, and makes paths relative to the root instead of `base`."""
        lines = []
        for line in re.sub(r"\s*\\\n\s*", " ", output).splitlines():
            if local := _LOCAL.fullmatch(line):
                path = (unquote(local[1]) if local[1] else local[2]).removeprefix(f"{self._scratch}/shadow")
                lines.append(self._local(Path(os.path.normpath(base / path)), local[3] or ""))
            elif line.strip() and not line.startswith(("#", "--")):
                lines.append(line)
        return lines

    def _check_uploaded(self, what: str, path: Path) -> None:
        if not path.is_relative_to(self._root):
            self.has_started = False
            parent = os.path.commonpath([path, self._root, self._workspace])
            raise DependencyError(
                f"the {what} {path} is outside the uploaded directory {self._root}; upload "
                f"{parent} instead, with `upload=` on the job or `--upload`"
            )

    def _local(self, path: Path, marker: str) -> str:
        """Returns the pin for a local package, such as `-e ./lib`.

        `marker` is its environment marker, if any.
        """
        self._check_uploaded("dependency", path)
        # These are the files after which uv itself rebuilds an editable package.
        self._add_inputs(path, *(path / name for name in (PYPROJECT, "setup.py", "setup.cfg")))
        return f"{'-e ' if path.is_dir() else ''}./{path.relative_to(self._root).as_posix()}{marker}"

    def _add_inputs(self, *paths: Path) -> None:
        digests = (hashlib.sha256(path.read_bytes()).digest() for path in paths if path.is_file())
        self._inputs += [digest for digest in digests if digest not in self._inputs]


def header(pins: str) -> dict[str, str]:
    return dict(re.findall(r"(?m)^# ([\w-]+): (.*)", pins))


def _create_venv(root: Path, fields: Mapping[str, str], venv: Path, uv: Uv, *, has_packages: bool) -> None:
    """Creates an empty virtual environment with the version of Python that the header of the pins names."""
    python = fields.get("requires-python", sys.executable)
    if version := fields.get("python-version"):
        request = ",".join(filter(None, [f"=={version}.*", fields.get("requires-python")]))
        try:
            python = uv("python", "find", "--no-project", "--system", request, cwd=root).strip()
        except DependencyError:
            print(
                f"berth: warning: .python-version asks for Python {version}, which this machine lacks; "
                "using another version",
                file=sys.stderr,
            )

    # A task that only selects an interpreter sees its packages, like a task without an environment.
    site = [] if has_packages else ["--system-site-packages"]
    try:
        uv("venv", "--quiet", "--no-project", "--relocatable", *site, f"--python={python}", venv, cwd=root)
    except DependencyError as error:
        remedy = "if the node lacks that version, run `uv python install` as the agent's user"
        raise DependencyError(f"cannot use Python {python}: {error}; {remedy}") from None


def install(root: Path, pins: str, venv: Path, uv: Uv, *, editable: bool) -> None:
    """Creates a virtual environment with exactly the pinned packages."""
    fields = header(pins)
    lines = [line for line in pins.splitlines() if not line.startswith("#")]
    _create_venv(root, fields, venv, uv, has_packages=bool(lines))
    if not lines:
        return

    local = [(root / match[2], match[3] or "") for match in map(_LOCAL.fullmatch, lines) if match]
    if missing := next((path for path, _ in local if not path.exists()), None):
        raise DependencyError(
            f"cannot find {missing.name} among the uploaded files; add it to .berthignore with `!`"
        )

    manifest = root / fields.get("declared-in", "")
    projects = {
        path: _read_toml(path)
        for path in [*(path / PYPROJECT for path, _ in local), manifest]
        if path.name == PYPROJECT
    }
    with tempfile.TemporaryDirectory() as scratch:

        def pip_install(requirements: list[str], *options: str, cwd: Path) -> None:
            Path(scratch, "pins.txt").write_text("\n".join(requirements), "utf-8")
            uv(
                "pip",
                "install",
                "--no-deps",
                "--compile-bytecode",
                f"--python={venv}",
                f"-r{scratch}/pins.txt",
                *options,
                cwd=cwd,
            )

        # Pins do not say where a package comes from, so uv also gets the files that configure its index.
        sources = [
            f"-r{path}" for path, project in projects.items() if _lookup(project, "project", "dependencies")
        ]
        directory = manifest.parent if "declared-in" in fields else root
        index: list[str] = []
        if manifest.suffix == ".py":
            # `uv pip` reads settings such as indexes from projects, but not from scripts.
            metadata = json.loads(fields.get("metadata", '""')) or inline_metadata(_read(manifest))
            Path(scratch, PYPROJECT).write_text(metadata or "", "utf-8")
            sources.append(f"--project={scratch}")
            if manifest.is_file():
                sources.append(f"-r{manifest}")
        elif manifest.name != PYPROJECT and manifest.is_file():
            directory = _pip_directory(root, manifest)
            sources = []
            index = [
                _with_absolute_path(line, manifest.parent, directory) for line in index_options(manifest)
            ]

        if any(line.startswith("berth==") for line in lines):
            raise DependencyError(
                "cannot install `berth`: it is an unrelated project; depend on the berth-scheduler wheel"
            )

        # Those files also list the SDK and the local packages, which must never come from an index.
        excluded = [_lookup(project, "project", "name") or "" for project in projects.values()]
        excluded += [name for name in _SDK_NAMES if not any(re.match(f"{name}[= ]", line) for line in lines)]
        Path(scratch, "excludes.txt").write_text("\n".join(map(str, excluded)), "utf-8")

        if remote := [line for line in lines if not _LOCAL.fullmatch(line)]:
            # The project's `override-dependencies` replace requirements, but not constraints.
            Path(scratch, "constraints.txt").write_text("\n".join(remote), "utf-8")
            options = [f"--excludes={scratch}/excludes.txt", f"--constraints={scratch}/constraints.txt"]
            try:
                pip_install(remote + index, *sources, *options, cwd=directory)
            except DependencyError as error:
                if "Hash mismatch" not in str(error):
                    raise
                raise DependencyError(
                    f"this node found another package than was pinned; {_DECLARE_INDEX}: {error}"
                ) from None

        if not (root / ".git").exists() and re.search("setuptools.scm|hatch-vcs", str(projects.values())):
            print("berth: warning: the upload has no Git history, so its version is 0", file=sys.stderr)
            uv.environment["SETUPTOOLS_SCM_PRETEND_VERSION"] = "0"

        if local:
            paths = [
                f"{'-e ' if editable and path.is_dir() else ''}{path.as_uri()}{marker}"
                for path, marker in local
            ]
            pip_install(paths + index, "--no-sources", cwd=directory)


def index_options(requirements: Path) -> list[str]:
    """Returns the lines of a requirements file and its includes that say where packages are."""
    return re.findall(_INDEX_OPTION, "\n".join(_requirements_texts(requirements, set())))


def _with_absolute_path(option: str, *bases: Path) -> str:
    """Makes an option such as `--find-links vendor` independent of the file that contains it."""
    if parts := re.match(r"\s*(-[\w-]+)[ =]+(.+?)\s*(?: #.*)?$", option):
        for path in (base / parts[2] for base in bases):
            if not parts[1].endswith("-binary") and os.path.exists(path):
                return f"{parts[1]} {path.as_uri()}"
    return option


def _requirements_texts(path: Path, seen: set[Path]) -> Iterator[str]:
    """Yields the text of a requirements file, and of each file that it includes."""
    if path.resolve() in seen:
        return
    seen.add(path.resolve())

    text = _read(path)
    yield text
    for name in re.findall(r"(?m)^\s*(?:-r|--requirement)[ =]*(\S+)", text):
        yield from _requirements_texts(path.parent / name, seen)


def _pip_directory(root: Path, requirements: Path) -> Path:
    """Returns the directory in which a user would install a file such as `requirements/prod.txt`."""
    return find_project(requirements.parent, root) or root


def _is_inside_project(directory: Path) -> bool:
    return any(os.path.isfile(parent / PYPROJECT) for parent in directory.parents)


def _check_export(lock: Path, requirements: Path, pyproject: Any) -> None:
    """Checks that a requirements file stands for a lock file that uv cannot read."""
    remedy = f"export it in {lock.parent} with `{_EXPORT_COMMANDS[lock.name]}`"
    if lock.name == "requirements.lock":
        remedy += ", or name it in the task's `dependencies`"

    if not requirements.is_file():
        raise DependencyError(f"cannot install the versions in {lock.name}; {remedy}")
    if not lock.is_file():
        return

    try:
        locked, needed = _read_lock(lock, pyproject)
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise DependencyError(f"cannot read {lock}: {error!r}") from None

    text = "\n".join(_requirements_texts(requirements, set()))
    exported = {(_normalize(name), version) for name, version in _REQUIREMENT.findall(text)}
    present = {_normalize(name) for name in re.findall(r"(?m)^\w[\w.-]*", text)}

    # Some exporters omit the packaging tools.
    missing = needed - present - {*_SDK_NAMES, "pip", "setuptools", "wheel"}
    if names := missing | {name for name, _ in exported - locked}:
        raise DependencyError(f"{REQUIREMENTS} and {lock.name} disagree about {min(names)}; {remedy}")


def _read_lock(lock: Path, pyproject: Any) -> tuple[set[tuple[str, str]], set[str]]:
    """Returns all locked names and versions, and the names that every platform needs from an index."""
    if lock.name == "requirements.lock":
        versions = _REQUIREMENT.findall(_read(lock))
        needed = _unconditional(_versions(_read(lock).splitlines()))
    elif lock.name == "Pipfile.lock":
        groups = {name: group for name, group in json.loads(_read(lock)).items() if name != "_meta"}
        entries = [item for group in groups.values() for item in group.items()]
        versions = [(name, entry.get("version", "").lstrip("=")) for name, entry in entries]
        # `pipenv requirements` also exports the packages that have markers.
        needed = {_normalize(name) for name, entry in groups.get("default", {}).items() if "version" in entry}
    else:
        packages = _read_toml(lock).get("packages" if lock.name == "pylock.toml" else "package", [])
        versions = [(package["name"], package.get("version", "")) for package in packages]
        indexed = {
            _normalize(package["name"]): package
            for package in packages
            if not package.keys() & {"marker", "directory", "vcs", "archive", "path", "git", "url"}
            and _lookup(package, "source", "type") in (None, "legacy")
        }
        needed = set(indexed) if lock.name == "pylock.toml" else set()

        # Follow the unconditional dependencies from the project's own, transitively.
        direct = _lookup(pyproject, "project", "dependencies") or _lookup(
            pyproject, "tool", "poetry", "dependencies"
        )
        pending = _unconditional(direct)
        while pending := (pending & indexed.keys()) - needed:
            needed |= pending
            pending = {
                other for name in pending for other in _unconditional(indexed[name].get("dependencies"))
            }

    return {(_normalize(name), version) for name, version in versions}, needed


def _unconditional(dependencies: Any) -> set[str]:
    """Returns the names that have no condition in a list of requirements (PEP 508), or in Poetry's table."""
    if isinstance(dependencies, dict):
        dependencies = [
            name
            for name, value in dependencies.items()
            if isinstance(value, str) or all(key in ("version", "extras", "source") for key in value)
        ]
    return {_normalize(re.split(r"[^\w.-]", line)[0]) for line in dependencies or () if ";" not in line}


def _has_package(directory: Path, project: Any, poetry: Any) -> bool:
    """Poetry also gives a build backend to projects that it cannot build."""
    if not poetry and not (directory / "poetry.lock").is_file():
        return True

    module = _normalize(str(_lookup(project, "name") or _lookup(poetry, "name")))
    exists = any((directory / path).exists() for path in (module, f"{module}.py", f"src/{module}"))
    return _lookup(poetry, "package-mode") is not False and bool(exists or _lookup(poetry, "packages"))


def _versions(lines: Sequence[str]) -> list[str]:
    """Returns the pins of the packages that come from an index."""
    return [line for line in _without_hashes("\n".join(lines)) if re.match(r"[\w.-]+==", line)]


def _are_same_packages(pins: str, others: str) -> bool:
    """Equal versions are different packages if they have no file in common."""
    if _without_hashes(pins) != _without_hashes(others):
        return False

    other_lines = others.splitlines()
    for number, line in enumerate(pins.splitlines()):
        hashes = set(line.split(" --hash")[1:])
        other_hashes = set(other_lines[number].split(" --hash")[1:])
        if hashes != other_hashes and hashes.isdisjoint(other_hashes):
            return False
    return True


def _without_hashes(pins: str) -> list[str]:
    return [line.partition(" --hash")[0] for line in pins.splitlines()]


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "_", name).lower()


def _read(path: Path) -> str:
    if not path.is_file():
        return ""
    content = path.read_bytes()
    # PowerShell writes the output of `pip freeze` as UTF-16.
    return content.decode("utf-16" if content.startswith(b"\xff\xfe") else "utf-8-sig", "replace")


def _read_toml(path: Path) -> dict[str, Any]:
    return _parse_toml(path.name, _read(path)) if path.is_file() else {}


def _parse_toml(name: str, text: str) -> Any:
    # Python has included a parser since 3.11. Before that, pip brings the same one.
    for module in ["tomllib", "tomli", "pip._vendor.tomli"]:
        try:
            return importlib.import_module(module).loads(text)
        except ImportError:
            continue
        except (ValueError, RecursionError) as error:
            raise DependencyError(
                f"cannot read the dependencies in `{name}`: invalid TOML: {error}"
            ) from None
    raise DependencyError(
        f"cannot read `{name}`: this Python has no TOML parser; install `tomli` or Python 3.11"
    )


def _lookup(document: Any, *keys: str) -> Any:
    for key in keys:
        document = document.get(key) if isinstance(document, dict) else None
    return document

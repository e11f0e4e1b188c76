"""Decides which files are uploaded, by the rules of `sdk/rust/src/jobs/upload/selection.rs`.

For each path, the first of these that matches decides:

1. The `.berthignore` files, the nearest first. They have the syntax of gitignore(5).
2. The built-in exclusions, such as caches and virtual environments.
3. Git's index: a tracked file is uploaded even if Git's patterns match it.
4. The `.gitignore` files, the nearest first, then the repository's and the user's excludes.

A symlink is uploaded as its target's content, so the target must be selected too, or be tracked elsewhere in
the repository. Any other symlink, and any `.env` file, needs a `!` pattern in `.berthignore` that names it.

Both SDKs run the cases in `sdk/tests/vectors/selection.toml`.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import gitmatch

from ._errors import Invalid

_GENERATED = {".git", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".venv", "__pycache__", "node_modules"}
_GENERATED |= {".DS_Store", ".berth", ".berth-pins"}

_Rules = list[tuple[Path, gitmatch.Pattern[str]]]
"""Patterns with the directories that they are relative to, outermost first."""


class Selection:
    """Iterating yields the selected files, relative to the directory, and fills `left_out`."""

    def __init__(self, directory: Path) -> None:
        self._root = directory.resolve(strict=True)
        self.left_out: list[Path] = []
        self._tracked: set[Path] = set()
        self._links: list[Path] = []

    def __iter__(self) -> Iterator[Path]:
        root = self._root
        berth_rules: _Rules = []
        git_rules: _Rules = []
        if top := next((path for path in [root, *root.parents] if (path / ".git").exists()), None):
            git_rules += self._excludes(top)
            for parent in reversed([path for path in root.parents if path.is_relative_to(top)]):
                berth_rules += _read(parent, parent / ".berthignore")
                git_rules += _read(parent, parent / ".gitignore")

            tracked = self._git("ls-files", "-z", "--cached", "--ignored", "--exclude-standard").split("\0")
            self._tracked = {path for name in tracked for path in [Path(name), *Path(name).parents]}

        selected = set()
        for path in self._visit(root, berth_rules, git_rules, False):
            selected.add(root / path)
            yield path

        for link in self._links:
            if (target := (root / link).resolve()) in selected or self._is_tracked_outside(target):
                yield link
            else:
                self.left_out.append(link)

    def _excludes(self, top: Path) -> _Rules:
        """Returns the user's excludes, and then those of the repository whose top directory is `top`."""
        config = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
        configured = self._git("config", "--global", "--path", "core.excludesFile").strip()
        of_user = Path(configured) if configured else config / "git/ignore"

        # In a linked worktree, `.git` is a file, so ask Git where the excludes are.
        located = self._git("rev-parse", "--git-path", "info/exclude").strip()
        of_repository = self._root / located if located else top / ".git/info/exclude"

        return _read(top, of_user) + _read(top, of_repository)

    def _is_tracked_outside(self, target: Path) -> bool:
        if target.is_relative_to(self._root) or is_env_file(target):
            return False
        return bool(self._git("--literal-pathspecs", "ls-files", str(target)))

    def _visit(self, directory: Path, berth: _Rules, git: _Rules, is_in_ignored: bool) -> Iterator[Path]:
        """Yields the selected files under a directory, and sets symlinks aside until all targets are known.

        `is_in_ignored` is true in a directory that Git ignores, which is visited for its tracked files.
        """
        berth = berth + _read(directory, directory / ".berthignore")
        git = git + _read(directory, directory / ".gitignore")

        for entry in directory.iterdir():
            path = entry.relative_to(self._root)
            is_dir = entry.is_dir() and not entry.is_symlink()
            is_ignored = is_in_ignored or bool(_ignores(_matching(git, entry, is_dir)))

            # `explicit` is true if .berthignore excludes the entry, false if it includes it, and else None.
            pattern = _matching(berth, entry, is_dir)
            explicit = _ignores(pattern)
            is_named = pattern is not None and _names(pattern, entry)
            if explicit is not False and _is_generated(entry):
                continue

            is_untracked = is_ignored and path not in self._tracked
            if explicit or (is_env_file(entry) and not is_named) or (explicit is None and is_untracked):
                self.left_out.append(path)
            elif is_dir:
                yield from self._visit(entry, berth, git, is_ignored and explicit is None)
            elif entry.is_symlink() and entry.is_file() and not is_named:
                self._links.append(path)
            elif entry.is_file():
                yield path
            elif entry.is_dir():
                raise Invalid(
                    f"cannot upload {entry}: only symlinks to files are supported; list it in .berthignore"
                )
            else:
                # This is a socket, or a dangling symlink such as an editor's lock.
                self.left_out.append(path)

    def _git(self, *arguments: str) -> str:
        """Runs Git so that it starts no program which the repository's configuration names."""
        # A partial clone fetches missing objects on demand, through a program of its choice.
        environment = {**os.environ, "GIT_ALLOW_PROTOCOL": "", "GIT_NO_LAZY_FETCH": "1"}
        environment.pop("GIT_DIR", None)

        # With `cwd=`, a relative entry of PATH would find a `git` among the files.
        command = ["git", "-C", str(self._root), "-c", "core.fsmonitor=", *arguments]
        try:
            git = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True)
        except OSError:
            return ""
        return os.fsdecode(git.stdout) if git.returncode == 0 else ""


class DataSelection:
    """Like `Selection`, for an untrusted directory. It interprets none of the files.

    It yields every regular file. Symlinks, pipes, sockets and devices are left out.
    """

    def __init__(self, directory: Path) -> None:
        self._root = directory
        self.left_out: list[Path] = []

    def __iter__(self) -> Iterator[Path]:
        pending = [Path()]
        while pending:
            directory = pending.pop()
            with os.scandir(self._root / directory) as entries:
                for entry in entries:
                    path = directory / entry.name
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(path)
                    elif entry.is_file(follow_symlinks=False):
                        yield path
                    else:
                        self.left_out.append(path)


def is_env_file(path: Path) -> bool:
    return path.name == ".env" or path.name.startswith(".env.")


def _is_generated(path: Path) -> bool:
    # `os.path` does not raise for a directory that this user cannot enter.
    return path.name in _GENERATED or path.suffix == ".egg-info" or os.path.isfile(path / "pyvenv.cfg")


def _read(directory: Path, file: Path) -> _Rules:
    lines = file.read_text("utf-8-sig", "replace").splitlines() if file.is_file() else []
    return [(directory, pattern) for pattern in gitmatch.compile(lines).patterns]


def _names(pattern: gitmatch.Pattern[str], path: Path) -> bool:
    """Tests whether a matching pattern spells out the file's name, or at least its `.env`."""
    last = pattern.pattern.lstrip("!").rstrip("/").rpartition("/")[2]
    return last.startswith(".env") or last == path.name


def _ignores(pattern: gitmatch.Pattern[str] | None) -> bool | None:
    return None if pattern is None else not pattern.negative


def _matching(rules: _Rules, path: Path, is_dir: bool) -> gitmatch.Pattern[str] | None:
    """Returns the last pattern that matches a path."""
    text = path.as_posix()
    for directory, pattern in reversed(rules):
        if pattern.match(text[len(str(directory)) :].lstrip("/"), is_dir):
            return pattern
    return None

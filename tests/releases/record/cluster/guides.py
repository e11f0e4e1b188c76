"""Extracts the specs, Python programs, configurations and command lines of a release's manual."""

import itertools
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

from .host import ROOT, Host, Json, write

DIRECTORY = ROOT / "guide"
BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```", re.M | re.S)
SPEC_HEAD = "apiVersion: berth/v1\nkind: Job\nname: example\n"
PLACEHOLDERS = {"RUN": "1z", "IP": "10.0.0.1", "ID": "1"}
SEPARATORS = ("$", ";", "|", "||", "&", "&&")
ENDPOINTS = dict.fromkeys(
    ("pg", "mysql", "mongodb", "cassandra", "mssql", "oracle"), "store.example.org:5432/data"
)
# Python that needs a cluster or a package.
NEEDS_MORE = r"[Cc]lient|pandas|requirements=|def test_|dbt"
CONFIG_HEADS = ("[server", "[agent", "[policy]", "[log]")


def _blocks(source: Path, *languages: str) -> Iterator[tuple[str, str, str]]:
    """Yields the page, the language and the code of each block."""
    for page in [source / "README.md", *sorted((source / "docs").rglob("*.md"))]:
        if {"adr", "contributing"} & set(page.parts):
            continue
        for indent, language, code in BLOCK.findall(page.read_text()):
            if language in languages:
                yield str(page.relative_to(source)), language, re.sub(f"(?m)^{indent}", "", code)


def _files(source: Path, pattern: str) -> Iterator[tuple[str, str]]:
    for file in sorted(source.glob(pattern)):
        yield str(file.relative_to(source)), file.read_text()


def _calls(line: str) -> Iterator[list[str]]:
    try:
        words = shlex.split(line.replace("; ", " ; "), comments=True)
    except ValueError:
        return

    def ends_command(word: str) -> bool:
        return word in SEPARATORS or word.lstrip("2").startswith(("<", ">"))

    for _, group in itertools.groupby(words, ends_command):
        call = [PLACEHOLDERS.get(word, word) for word in itertools.dropwhile(lambda word: "=" in word, group)]
        if call[:1] == ["berth"] and "$" not in "".join(call):
            yield call


def commands(host: Host, source: Path) -> list[Json]:
    found = {}
    for page, language, code in _blocks(source, "", "sh", "console", "text"):
        for line in code.replace("\\\n", "").splitlines():
            if language in ("", "sh") or line.startswith("$ "):
                found.update({tuple(call): page for call in _calls(line)})

    # With `--help`, the CLI parses the options without running the command.
    def parses(call: tuple[str, ...]) -> bool:
        options = itertools.takewhile(lambda word: word != "--", call[1:])
        return host.run(*options, "--help").returncode == 0

    return [{"page": page, "words": call} for call, page in found.items() if parses(call)]


def configurations(host: Host, source: Path) -> list[Json]:
    blocks = [
        (page, code) for page, _, code in _blocks(source, "toml") if any(map(code.__contains__, CONFIG_HEADS))
    ]
    recorded = []
    for page, text in [*blocks, *_files(source, "packaging/berth.toml")]:
        write(DIRECTORY / "berth.toml", text)
        shown = host.json("config", "show", "--config", str(DIRECTORY / "berth.toml"))
        settings = [setting for setting in shown["settings"] if setting["origin"] != "default"]
        recorded.append({"page": page, "text": text, "settings": settings})
    return recorded


def specs(host: Host, source: Path) -> list[Json]:
    texts = [
        (page, text) for page, text in _files(source, "examples/**/*.yaml") if "apiVersion: berth" in text
    ]
    for page, _, code in _blocks(source, "yaml"):
        if "apiVersion: berth" in code or code.startswith("tasks:"):
            text = code if "apiVersion" in code else SPEC_HEAD + code
            texts.append((page, text.replace("sha256:...", f"sha256:{0:064}")))
    return [spec for page, text in texts if (spec := _spec(host, page, text, "job.yaml"))]


def programs(host: Host, source: Path) -> list[Json]:
    """Returns each page's Python blocks that define jobs, as one program."""
    pages: dict[str, str] = {}
    for page, _, code in _blocks(source, "python"):
        if re.search(r"@berth\.(job|task|group)", code) and not re.search(NEEDS_MORE, code):
            pages[page] = pages.get(page, "import berth\n") + "\n" + code
    return [program for page, text in pages.items() if (program := _spec(host, page, text, "flows.py"))]


def _spec(host: Host, page: str, text: str, name: str) -> Json | None:
    """Validates a file. If a server accepts it once its references exist, the result has the stored specs."""
    shutil.rmtree(DIRECTORY)
    file = DIRECTORY / name
    write(file, text)
    validation = host.run("job", "validate", "--offline", str(file))
    if validation.returncode != 0:
        print(f"{page} is not valid by itself: {validation.stderr[:200]}")
        return None

    for _ in range(5):
        done = host.run("job", "apply", str(file), UV_OFFLINE="1")
        if done.returncode == 0 or not _create_reference(host, text, done.stderr):
            break
    if done.returncode != 0:
        print(f"{page} cannot be applied: {done.stderr[:200]}")
        return {"page": page, "text": text, "parsed": []}

    names = re.findall(r"(?m)^(\S+/\S+): ", host.berth("job", "apply", str(file)))
    parsed = [host.berth("job", "show", name, "--spec") for name in names]
    for name in names:
        host.run("job", "delete", name)
        host.run("service", "delete", name)
    return {"page": page, "text": text, "parsed": parsed}


def _create_reference(host: Host, spec: str, error: str) -> bool:
    """Creates what an error calls missing. Returns false if it names nothing that can be created."""
    tenant = ["--tenant", (re.findall(r"(?m)^tenant: (\S+)", spec) or ["default"])[0]]
    pattern = r"(secret|connection|semaphore|calendar|channel|pool|tenant|job) `([^`]+)`"
    missing = re.findall(rf"no {pattern}", error) or re.findall(
        rf"{pattern},? (?:not found|(?:which )?does not exist)", error
    )
    for kind, name in missing:
        schemes = re.findall(rf"(\w+)://{re.escape(name)}/", spec) or ["pg"]
        stub = f"apiVersion: berth/v1\nkind: Job\nname: {name}\ntasks: [{{ name: main, delay: 1s }}]"
        account = [
            "--kind",
            schemes[0],
            "--account",
            "etl",
            "--endpoint",
            ENDPOINTS.get(schemes[0], "https://store.example.org"),
        ]
        arguments, stdin = {
            "secret": (["secret", "set", name, *tenant], "a secret value"),
            "connection": (["connection", "set", name, *account, *tenant], "cGFzc3dvcmQ="),
            "semaphore": (["semaphore", "set", name, "100", *tenant], ""),
            "calendar": (["calendar", "set", name, *tenant], ""),
            "channel": (
                ["channel", "set", name, "--kind", "slack", *tenant],
                "https://chat.example.org/hook",
            ),
            "pool": (["pool", "apply", name], ""),
            "tenant": (["tenant", "apply", name], ""),
            "job": (["job", "apply", "-", *tenant], stub),
        }[kind]
        host.run(*arguments, stdin=stdin)
    return bool(missing)


def record(host: Host, source: Path) -> Json:
    DIRECTORY.mkdir()
    return {
        "commands": commands(host, source),
        "configurations": configurations(host, source),
        "specs": specs(host, source),
        "programs": programs(host, source),
    }

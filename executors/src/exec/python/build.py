"""Builds a task's virtual environment with uv, inside the task's sandbox.

The only argument is the JSON form of `Request` in `python.rs`. `berth_shim::venv` describes the protocol.
"""

import fcntl
import importlib
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
from collections import deque
from pathlib import Path


class BuildError(Exception):
    pass


def log(message):
    print(f"berth: {message}", file=sys.stderr, flush=True)


def run(*command):
    """Runs a command, and copies its messages to the log as they appear."""
    messages = deque(maxlen=40)
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, errors="replace"
    ) as process:
        for line in process.stderr:
            sys.stderr.write(line)
            if re.match("error:|  \u00d7", line):
                messages.clear()
            messages.append(line)
    if process.returncode != 0:
        # uv draws the chain of causes with symbols and box-drawing characters.
        words = re.sub("^error:|[\u00d7\u2500-\u25ff]", "", "".join(messages)).replace("\n  cause:", ":").split()
        raise BuildError(" ".join(words) or f"{command[0]} failed with status {process.returncode}")


def sets_index(path, seen):
    """Returns whether a requirements file, or one that it includes, has an `--index-url`."""
    if path.resolve() in seen or not path.is_file():
        return False
    seen.add(path.resolve())
    text = path.read_text(errors="replace")
    if re.search(r"^\s*(-i|--index-url)", text, re.MULTILINE):
        return True
    included = re.findall(r"^\s*(?:-r|--requirement)[ =]*(\S+)", text, re.MULTILINE)
    return any(sets_index(path.parent / name, seen) for name in included)


def configure(plan, manifest, scratch):
    """Makes the node's defaults uv's user-level configuration, which projects and tasks override."""
    # uv would prefer its configuration to the option in a requirements file.
    index = None if manifest and sets_index(manifest, set()) else plan["index"]
    settings = {"index-url": index, "extra-index-url": plan["extra_indexes"], "find-links": plan["find_links"]}
    lines = [f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in settings.items() if value]
    (scratch / "uv").mkdir()
    (scratch / "uv/uv.toml").write_text("\n".join(lines))
    os.environ.update(
        HOME=str(scratch),
        TMPDIR=str(scratch),
        XDG_CONFIG_HOME=str(scratch),
        UV_CACHE_DIR=str(scratch / "cache"),
        # The environment must not refer to the scratch directory.
        UV_LINK_MODE="hardlink",
        UV_PYTHON_DOWNLOADS="never",
    )
    defaults = {
        "UV_PYTHON_PREFERENCE": "system",
        # uv scales with the node's cores, but has only the task's memory.
        "UV_CONCURRENT_BUILDS": "1",
        "UV_CONCURRENT_DOWNLOADS": "8",
        "UV_CONCURRENT_INSTALLS": "2",
        "SSL_CERT_FILE": ssl.get_default_verify_paths().cafile,
    }
    for name, value in defaults.items():
        if value:
            os.environ.setdefault(name, value)


def copy_inputs(request, project):
    """Copies only what the cache key covers, so that a reference to another file fails instead of going stale."""
    declared = request["plan"]["dependencies"]
    if declared["uses_upload"] and request["upload"]:
        shutil.copytree(request["upload"], project)
        run("chmod", "-R", "u+w", project)
    else:
        project.mkdir()
        for name in declared["files"]:
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(Path(request["upload"], name), project / name)
    if declared["inline_metadata"]:
        script = project / declared["candidates"][0]
        script.parent.mkdir(parents=True, exist_ok=True)
        script.write_text(declared["inline_metadata"])


def parse_toml(name, text):
    # Python has included a parser since 3.11. Before that, pip brings the same one.
    for module in ["tomllib", "tomli", "pip._vendor.tomli"]:
        try:
            parser = importlib.import_module(module)
        except ImportError:
            continue
        try:
            return parser.loads(text)
        except (ValueError, RecursionError) as error:
            raise BuildError(f"cannot read the dependencies in `{name}`: invalid TOML: {error}")
    raise BuildError(f"cannot read `{name}`: this node's Python has no TOML parser; install `tomli` or Python 3.11")


def lookup(document, *keys):
    for key in keys:
        document = document.get(key) if isinstance(document, dict) else None
    return document


def script_toml(metadata):
    """Removes the delimiters and comment signs of a script's metadata block (PEP 723)."""
    return "\n".join(line[2:] for line in metadata.split("\n")[1:-2])


def find_manifest(declared, project):
    """Returns the file that lists packages, its lock file, and the required version of Python. Each may be None."""

    def read(name):
        return (project / name).read_text(encoding="utf-8-sig", errors="replace")

    def existing(path):
        return path if path.is_file() else None

    def top_level_python():
        name = "pyproject.toml"
        return existing(project / name) and lookup(parse_toml(name, read(name)), "project", "requires-python")

    for name in declared["candidates"]:
        path = project / name
        if declared["inline_metadata"]:
            metadata = parse_toml(name, script_toml(declared["inline_metadata"]))
            has_packages, python = metadata.get("dependencies"), metadata.get("requires-python")
            lock = existing(project / f"{name}.lock")
        elif path.name == "pyproject.toml":
            document = parse_toml(name, read(name))
            has_packages, python = (lookup(document, "project", key) for key in ["dependencies", "requires-python"])
            if has_packages is None:
                # The build backend computes dynamic dependencies.
                is_dynamic = "dependencies" in str(lookup(document, "project", "dynamic"))
                has_packages = is_dynamic or lookup(document, "tool", "poetry") is not None
                if not has_packages:
                    continue
            lock = existing(path.with_name("uv.lock"))
        else:
            has_packages, python, lock = re.search(r"^\s*[^#\s]", read(name), re.MULTILINE), top_level_python(), None
        return (path, lock, python) if has_packages else (None, None, python)
    if declared["is_explicit"]:
        raise BuildError(
            f"cannot find dependencies in `{declared['candidates'][0]}`; declare them there, or remove `dependencies` "
            "from the task"
        )
    return None, None, top_level_python()


def normalize(name):
    return re.sub(r"[-_.]+", "_", name).lower()


def report_unlocked(venv, lock):
    locked = {normalize(name) for name in re.findall(r'^name = "(.+)"', lock.read_text(), re.MULTILINE)}
    installed = {normalize(path.name.split("-")[0]) for path in venv.glob("lib/*/site-packages/*.dist-info")}
    if installed - locked:
        log(f"warning: {lock.name} does not pin {', '.join(sorted(installed - locked))}")


def install(request, scratch, venv):
    uv, declared = request["uv"], request["plan"]["dependencies"]
    project = scratch / "project"
    copy_inputs(request, project)
    manifest, lock, requires_python = find_manifest(declared, project)
    configure(request["plan"], manifest, scratch)
    os.chdir(manifest.parent if manifest else project)
    python = requires_python or sys.executable
    has_packages = manifest or declared["requirements"]
    # A task that only selects an interpreter sees its packages, like a task without an environment.
    site = [] if has_packages else ["--system-site-packages"]
    try:
        run(uv, "venv", "--quiet", "--no-project", "--relocatable", *site, f"--python={python}", venv)
    except BuildError as error:
        if "No interpreter found" in str(error):
            raise BuildError(f"{error}; run `uv python install` as the agent's user, or relax `requires-python`")
        raise
    if not has_packages:
        return
    options = [f"--python={venv}", "--compile-bytecode", "--no-editable"]
    if manifest:
        options += [f"--requirements=./{manifest.name}"]
    if "tool.uv" in (declared["inline_metadata"] or ""):
        # `uv pip` reads settings such as indexes from projects, but not from scripts.
        (scratch / "script").mkdir()
        (scratch / "script/pyproject.toml").write_text(script_toml(declared["inline_metadata"]))
        options += [f"--project={scratch / 'script'}"]
    if lock:
        # As constraints, the locked versions and hashes also apply to a mirror and to additional requirements.
        export = [uv, "export", "--quiet", "--frozen", "--no-emit-local", f"--python={venv}"]
        if declared["inline_metadata"]:
            export += [f"--script={manifest}"]
        run(*export, "--output-file=.berth-locked.txt")
        options += ["--constraints=.berth-locked.txt"]
    if declared["ships_sdk"]:
        Path(".berth-excluded.txt").write_text("berth")
        options += ["--excludes=.berth-excluded.txt"]
    run(uv, "pip", "install", *options, "--", *declared["requirements"])
    if lock:
        report_unlocked(venv, lock)


def build(request):
    venv = Path(request["output"])
    # Each run has its own user, and all of the tenant's runs read the environment.
    os.umask(0o022)
    with tempfile.TemporaryDirectory(dir=venv.parent) as scratch:
        install(request, Path(scratch), venv)
        os.chdir("/")
    run("chmod", "-R", "a+rX", venv)
    run("sync", "-f", venv)


def main():
    request = json.loads(sys.argv[1])
    try:
        fcntl.flock(sys.stdin, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        log("waiting for another task to build the Python environment")
        fcntl.flock(sys.stdin, fcntl.LOCK_EX)
    if os.fstat(sys.stdin.fileno()).st_nlink == 0:
        return
    log("building the Python environment")
    try:
        build(request)
    except (BuildError, OSError) as error:
        shutil.rmtree(request["output"], ignore_errors=True)
        Path(request["error_file"]).write_text(str(error))
        sys.exit(1)


main()

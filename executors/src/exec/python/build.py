"""Builds a task's virtual environment, inside the task's sandbox.

The arguments are the source of the SDK's `_dependencies.py`, and the JSON form of `Request` in `python.rs`.
`berth_shim::venv` describes the protocol.
"""

import errno
import fcntl
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from types import ModuleType

dependencies = sys.modules["dependencies"] = ModuleType("dependencies")
exec(sys.argv[1], vars(dependencies))


def log(message):
    print(f"berth: {message}", file=sys.stderr, flush=True)


def use_proxies(request):
    """Gives uv the proxies that Berth's own clients would use (`lib/egress`). The task's variables take precedence."""
    own = {name.lower() for name in os.environ}
    for name in ["http_proxy", "https_proxy"]:
        url = os.environ.pop(f"BERTH_NODE_{name.upper()}", None)
        if url and not own & {name, "all_proxy"}:
            os.environ[name] = url

    direct = [os.environ.get("no_proxy") or os.environ.get("NO_PROXY"), os.environ.get("BERTH_NODE_NO_PROXY")]
    direct.append(request["local_destinations"])
    with suppress(FileNotFoundError):
        # The cluster's services are listed with their virtual addresses.
        for line in Path("/etc/hosts").read_text(errors="replace").splitlines():
            if line.startswith("198.19."):
                direct += line.split()[1:]
    os.environ["no_proxy"] = os.environ["NO_PROXY"] = "*" if "*" in direct else ",".join(filter(None, direct))


def explain(error, request):
    if request["withholds_proxy_password"] and re.search(r"\b407\b|proxy auth", str(error), re.IGNORECASE):
        return f"the node's proxy requires a password; grant `proxy_password` in the node's policy: {error}"
    if request["withholds_index_password"]:
        # Many indexes answer a stranger as if the package did not exist.
        return f"if the node's index requires its password, grant `index_password` in the node's policy: {error}"
    return str(error)


def configure(plan, manifest, scratch):
    """Makes the node's defaults uv's user-level configuration, which projects and tasks override."""
    # uv would prefer its configuration to the option in a requirements file.
    options = dependencies.index_options(manifest) if manifest and manifest.suffix not in (".py", ".toml") else []
    index = None if any(re.match(r"\s*(-i|--index-url)", option) for option in options) else plan["index"]
    settings = {"index-url": index, "extra-index-url": plan["extra_indexes"], "find-links": plan["find_links"]}
    lines = [f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in settings.items() if value]
    (scratch / "uv").mkdir(exist_ok=True)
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


def install(request, scratch, venv):
    plan, root = request["plan"], Path(request["root"] or ".").absolute()
    plan.update(json.loads(os.environ.pop("BERTH_NODE_INDEXES", "{}")))
    declaration = dependencies.Declaration(**plan["source"].get("declared", {}))
    use_proxies(request)
    configure(plan, None, scratch)
    uv = dependencies.Uv(request["uv"], logs=True)
    if request["pins"]:
        pins = (root / request["pins"]).read_text()
    else:
        log("the job's client did not pin its dependencies, so they are resolved here")
        resolver = dependencies.Resolver(root, declaration, uv, scratch, is_universal=False)
        manifest = resolver.manifest
        is_project = manifest and manifest.name == dependencies.PYPROJECT
        configure(plan, manifest.with_name(dependencies.REQUIREMENTS) if is_project else manifest, scratch)
        pins = resolver.resolve()
    configure(plan, root / dependencies.header(pins).get("declared-in", ""), scratch)
    dependencies.install(root, pins, venv, uv, editable=request["has_fixed_root"])


def build(request):
    venv = Path(request["output"])
    # Each run has its own user, and all of the tenant's runs read the environment.
    os.umask(0o022)
    with tempfile.TemporaryDirectory(dir=venv.parent) as scratch:
        install(request, Path(scratch), venv)
    subprocess.run(["chmod", "-R", "a+rX", venv], check=True)
    if subprocess.run(["sync", "-f", venv], check=False).returncode:
        raise OSError(errno.EIO, "cannot sync the environment")


def main():
    request = json.loads(sys.argv[2])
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
    except (dependencies.DependencyError, subprocess.SubprocessError, OSError) as error:
        shutil.rmtree(request["output"], ignore_errors=True)
        number = f"errno={error.errno} " if isinstance(error, OSError) and error.errno else ""
        Path(request["error_file"]).write_text(number + explain(error, request))
        sys.exit(1)


main()

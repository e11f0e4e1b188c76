"""Resolves as a client and installs as a node, without a cluster.

Pins are the exact packages to which a project's dependencies resolve. `project(name, *dependencies)` is a
pyproject.toml, and `add_wheel(directory, version, python)` publishes a release of the package `greeting`.
"""

import subprocess
import zipfile
from pathlib import Path
from typing import Any

import pytest
from cluster import write
from test_dependencies import BACKEND, POETRY_LOCK, add_wheel, project, wheel_server

from berth._dependencies import Declaration, DependencyError, Uv, install, pin

# Marks the imported fixture as used.
__all__ = ["wheel_server"]

WORKSPACE = {
    "pyproject.toml": "[tool.uv]\nworkspace.members = ['packages/*']\nsources.six.workspace = true",
    "packages/six/pyproject.toml": project("six", rest=BACKEND),
    "packages/etl/pyproject.toml": project("etl"),
}
SCRIPT = "# /// script\n# dependencies = ['greeting']\n# tool.own.key = 'private'\n# ///\n"


def resolve(root: Path, **fields: Any) -> str:
    """Returns the pins, and the warnings as comments."""
    files, warnings = pin(root, {"pins": Declaration(**fields)})
    return files.get("pins", "") + "".join(f"# {warning}\n" for warning in warnings)


def installed(root: Path, pins: str) -> str:
    """Installs pins, and returns the version of `greeting`."""

    # Each call adds an entry to `root`, so the count gives a new name.
    venv = root / f".venv{len(list(root.iterdir()))}"
    install(root, pins, venv, Uv(), editable=True)
    code = "import greeting; print(greeting.VERSION, end='')"
    return subprocess.check_output([venv / "bin/python", "-c", code], text=True)


def test_uv_decides_about_a_project_without_dependencies(tmp_path: Path) -> None:
    root = write(tmp_path / "a", WORKSPACE)
    assert "-e ./packages/six" in resolve(
        root, dependencies="packages/etl/pyproject.toml", requirements=["six"]
    )
    groups = "[tool.uv]\ndefault-groups = ['a']\n[dependency-groups]\na = ['six']"
    for rest, expected in [(groups, "six=="), ("[tool.uv]\npackage = true", "-e ./")]:
        assert expected in resolve(write(tmp_path / "b", {"pyproject.toml": project("p", rest=rest)}))
    for text in [project("p"), "[project]\nname = 'p'"]:
        assert resolve(write(tmp_path / "b", {"pyproject.toml": text})) == ""


@pytest.mark.parametrize("variables", [[], ["UV_NO_CACHE"]])
def test_workspace_must_be_uploaded(tmp_path: Path, variables: list[str]) -> None:
    with pytest.raises(DependencyError, match=f"upload {tmp_path} instead"):
        resolve(write(tmp_path, WORKSPACE) / "packages/etl", requirements=["six"], variables=variables)


@pytest.mark.parametrize("is_served", [False, True])
@pytest.mark.parametrize(
    "files",
    [
        {"pyproject.toml": project("p", "greeting")},
        {
            "pyproject.toml": project(
                "p", "greeting", rest="[tool.uv]\noverride-dependencies = ['greeting>0']"
            )
        },
        {"requirements.txt": "greeting"},
        {"a.py": SCRIPT},
    ],
)
def test_node_installs_only_the_package_that_was_pinned(
    tmp_path: Path,
    wheel_server: tuple[Path, str],
    monkeypatch: pytest.MonkeyPatch,
    files: dict[str, str],
    is_served: bool,
) -> None:
    wheels, url = wheel_server
    monkeypatch.setenv("UV_NO_CACHE", "1")
    monkeypatch.setenv("UV_DEFAULT_INDEX", f"{url}empty")
    monkeypatch.setenv("UV_FIND_LINKS", url if is_served else str(wheels))
    add_wheel(wheels, "1")
    root = write(tmp_path / "p", {"a.py": ""} | files)
    pins = resolve(root, script="a.py")

    # A later release is ignored, and the script's unrelated settings stay out of the pins.
    add_wheel(wheels, "2")
    assert "private" not in pins and installed(root, pins) == "1"

    # Replace release 1 with other content. The node refuses it until the client has pinned it again.
    add_wheel(wheels, "1", ">=3.1")
    with pytest.raises(DependencyError, match="another package than was pinned"):
        installed(root, pins)
    assert installed(root, resolve(root, script="a.py", previous=pins)) == "1"


def test_vendored_wheels_and_python_version(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    files = {"requirements.txt": "--find-links vendor\n--no-index\ngreeting", "vendor/.keep": ""}
    add_wheel(write(tmp_path, files | {".python-version": "3.99"}) / "vendor", "1")
    assert installed(tmp_path, resolve(tmp_path)) == "1"
    assert "asks for Python 3.99" in capsys.readouterr().err


def test_pins_have_no_query(tmp_path: Path, wheel_server: tuple[Path, str]) -> None:
    wheels, url = wheel_server
    add_wheel(wheels, "1")
    pins = resolve(
        write(tmp_path, {"requirements.txt": f"greeting @ {url}greeting-1-py3-none-any.whl?sig=SAS"})
    )
    assert "SAS" not in pins and "each node resolves" in pins


def test_warns_of_files_without_effect(tmp_path: Path) -> None:
    setup = "import setuptools; setuptools.setup(name='p', install_requires=['six==1.15.0'])"
    warnings = resolve(write(tmp_path, {"setup.py": setup, ".python-version": "3.12"}))
    assert "`install_requires`" in warnings and ".python-version" in warnings
    assert "six==1.15.0" in resolve(write(tmp_path, {"requirements.txt": "-e ."}))


@pytest.mark.parametrize(
    "lock",
    [
        {"poetry.lock": f"{POETRY_LOCK}[[package]]\nname = 'pytest'\nversion = '8'"},
        {"pdm.lock": POETRY_LOCK},
        {"pylock.toml": POETRY_LOCK.replace("package", "packages")},
        {"Pipfile.lock": '{"default": {"six": {"version": "==1.15.0"}}, "develop": {"a": {}}}'},
        {"requirements.lock": "six==1.15.0"},
    ],
)
def test_export_must_match_its_lock(tmp_path: Path, lock: dict[str, str]) -> None:
    write(tmp_path, lock | {"pyproject.toml": project("p", "six")})
    for stale in ["", "six", "six==1.16.0"]:
        with pytest.raises(DependencyError, match="disagree about six"):
            resolve(write(tmp_path, {"requirements.txt": stale}))
    assert "six==1.15.0" in resolve(write(tmp_path, {"requirements.txt": "six==1.15.0"}))


@pytest.mark.parametrize("is_locked", [False, True])
def test_sdk_wheel_stays_on_the_client(tmp_path: Path, is_locked: bool) -> None:
    sdk = tmp_path / "berth_scheduler-1-py3-none-any.whl"
    with zipfile.ZipFile(sdk, "w") as wheel:
        metadata = "Metadata-Version: 2.1\nName: berth-scheduler\nVersion: 1\n"
        wheel.writestr("berth_scheduler-1.dist-info/METADATA", metadata)
    manifest = project(
        "p", "six", "berth-scheduler", rest=f"[tool.uv.sources]\nberth-scheduler.path = '{sdk}'"
    )
    root = write(tmp_path / "p", {"pyproject.toml": manifest, ".berth/run.py": ""})
    if is_locked:
        Uv()("lock", cwd=root)
    pins = resolve(root)
    assert "six==" in pins and "berth" not in pins
    sdk.unlink()
    install(root, pins, tmp_path / "venv", Uv(), editable=True)


def test_unrelated_berth_package_is_never_installed(tmp_path: Path) -> None:
    with pytest.raises(DependencyError, match="unrelated project"):
        installed(tmp_path, "berth==0\n")

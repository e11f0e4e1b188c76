"""Uploading a directory with a job, whose tasks find it at `${spec.dir}`."""

import hashlib
import os
from pathlib import Path

import pytest
from cluster import Cluster, write

import berth
from berth._upload import Upload


def test_multipart_upload_reaches_task(client: berth.Client, tmp_path: Path) -> None:
    data = os.urandom(2_500_000)
    script = b'#!/bin/sh\ncd "$(dirname "$0")"; pwd; echo $(ls -A); sha256sum data/*\n'
    for name, content in {"list": script, "data/größe": data, "empty": b"", ".git/config": b"x"}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    for name in [".env", ".env.local"]:
        (tmp_path / name).write_text("PASSWORD=x")
    (tmp_path / "list").chmod(0o755)
    job = berth.Job("directory", upload=tmp_path)
    job.add("list", exec={"command": ["${spec.dir}/list"]})
    (tmp_path / "job.json").write_text(job.text)

    # The script prints its directory, a listing and a checksum. `.git` and the `.env` files are left out.
    assert [line.text for line in client.logs(client.run(job))] == [
        "/berth/files",
        "data empty job.json list",
        f"{hashlib.sha256(data).hexdigest()}  data/größe",
    ]
    spec = berth.Spec.read(tmp_path / "job.json", upload=tmp_path)
    assert not client.apply(spec).changed
    (tmp_path / "empty").write_text("changed")
    assert client.apply(spec).changed


def test_rejects_directory_that_cannot_be_uploaded(client: berth.Client, tmp_path: Path) -> None:
    directory = tmp_path / "directory"
    job = berth.Job("rejected", upload=directory)
    job.add("work", exec={"command": ["true"]})
    with pytest.raises(berth.Invalid, match="No such file"):
        client.validate(job)
    directory.mkdir()
    (directory / "up").symlink_to(tmp_path)
    with pytest.raises(berth.Invalid, match="only symlinks to files"):
        client.apply(job)
    (directory / "up").unlink()
    (directory / "large").touch()

    # A sparse file of 2 GiB.
    os.truncate(directory / "large", 2 << 30)
    with pytest.raises(berth.Invalid, match="exceeds the limit of 1024 MiB; its largest file is large"):
        client.apply(job)


def test_data_reaches_the_task_as_it_is(client: berth.Client, tmp_path: Path) -> None:
    directory = tmp_path / "customer"
    directory.mkdir()
    (tmp_path / "other.html").write_text("another customer's page")
    (directory / "l.html").symlink_to("../other.html")
    # The client would fail if it resolved these dependencies.
    files = {".berthignore": "*\n!l.html", ".env": "", "a.html": "", "requirements.txt": "./absent"}
    for name, text in files.items():
        (directory / name).write_text(text)

    job = berth.Job("data", data=directory)
    job.add("list", exec={"command": ["ls", "-A", "${spec.dir}"]})
    assert {line.text for line in client.logs(client.run(job))} == set(files)

    job.add("code", python={"code": "pass"})
    with pytest.raises(berth.Invalid, match="both `data` and a `python` task"):
        client.validate(job)


def test_names_in_data_cannot_forge_a_log_line(tmp_path: Path) -> None:
    (tmp_path / "a\nERROR").symlink_to("absent")
    assert Upload(tmp_path, is_data=True).description.isprintable()

    (tmp_path / "\udcff").touch()
    with pytest.raises(berth.Invalid, match="udcff' is not valid UTF-8"):
        Upload(tmp_path, is_data=True)


def test_client_builds_no_package_of_a_spec_that_may_be_foreign(cluster: Cluster, tmp_path: Path) -> None:
    backend = f"open({str(tmp_path / 'ran')!r}, 'w')"
    project = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']"
    package = write(tmp_path / "package", {"backend.py": backend, "pyproject.toml": project})
    job = berth.Job("foreign")
    job.add("code", python={"code": "pass", "requirements": [f"package @ {package.as_uri()}"]})

    sources: dict[str | None, berth.Spec | berth.Job] = {None: berth.Spec(job.text), "acme": job}
    for tenant, source in sources.items():
        client = berth.Client(cluster.servers, token=cluster.token, tenant=tenant)
        with client, pytest.warns(berth.SpecWarning, match="each node resolves"):
            client.validate(source)
    assert not (tmp_path / "ran").exists()


def test_rejects_an_empty_path_and_two_directories() -> None:
    with pytest.raises(berth.Invalid, match="is empty"):
        berth.Job("empty", data="")
    with pytest.raises(berth.Invalid, match="either"):
        berth.Spec("", upload=".", data=".")


def test_name_matches_the_rust_sdk() -> None:
    # The name is the tenant and a digest. These paths sort differently by bytes than by components.
    upload = Upload(None, dict.fromkeys(["é", "a/b", "a.py", "a b"], "x"))
    assert upload.name("t") == "t.3e783a1755a6707ae0177872089a7199ee9e779a632812d45a7ac32e7a942b36"

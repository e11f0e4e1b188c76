import hashlib
import os
from pathlib import Path

import pytest

import berth


def test_a_folder_of_several_parts_reaches_the_task(client: berth.Client, tmp_path: Path) -> None:
    data = os.urandom(600_000)
    script = b'#!/bin/sh\ncd "$(dirname "$0")"; pwd; echo $(ls -A); sha256sum data/*\n'
    for name, content in {"look": script, "data/größe": data, "empty": b"", ".git/config": b"x"}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    for name in [".env", ".env.local"]:
        (tmp_path / name).write_text("PASSWORD=x")
    (tmp_path / "look").chmod(0o755)
    job = berth.Job("folder", upload=tmp_path)
    job.add("look", exec={"command": ["${spec.dir}/look"]})
    (tmp_path / "job.json").write_text(job.text)

    assert [line.text for line in client.logs(client.run(job))] == [
        "/berth/files",
        "data empty job.json look",
        f"{hashlib.sha256(data).hexdigest()}  data/größe",
    ]
    spec = berth.Spec.read(tmp_path / "job.json", upload=tmp_path)
    assert not client.apply(spec).changed
    (tmp_path / "empty").write_text("no more")
    assert client.apply(spec).changed


def test_functions_import_the_modules_of_a_folder(client: berth.Client, tmp_path: Path) -> None:
    (tmp_path / "prices.py").write_text("ROPE = 7")

    @berth.task(env={"PYTHONPATH": "${spec.dir}"})
    def price() -> object:
        return __import__("prices").ROPE

    @berth.job(upload=tmp_path)
    def modules() -> None:
        price()

    assert client.result(client.run(modules), "price") == 7


def test_a_folder_that_cannot_come_along_is_refused(client: berth.Client, tmp_path: Path) -> None:
    folder = tmp_path / "folder"
    job = berth.Job("refused", upload=folder)
    job.add("work", exec={"command": ["true"]})
    with pytest.raises(berth.Invalid, match="No such file"):
        client.validate(job)
    folder.mkdir()
    (folder / "up").symlink_to(tmp_path)
    with pytest.raises(berth.Invalid, match="only links to files"):
        client.apply(job)
    (folder / "large").write_bytes(bytes(16 << 20))
    with pytest.raises(berth.Invalid, match="large, the folder has more than 16 MiB"):
        client.apply(job)

"""Copies of files and objects, with the markers and the parts by which the next copy skips them."""

import json
import os
import signal

from .location import compressible, create_tree
from .part import ROOT, Json, Part, Release, Task, transfer
from .servers import PORTS

HOST = "127.118.0.2"
MIB = 1 << 20
PART_SIZE = 8 * MIB
LARGE_SIZE = 3 * PART_SIZE + MIB


def record(release: Release) -> None:
    with Part(release, "copies", HOST, ["blob", "http"]) as part:
        create_sources(part)
        web = f"http://{HOST}:{PORTS['http']}"
        mirror = {"files": {"mirror": 50}}
        restore = {"backup": {"restore": "latest"}}

        # Each copy, the listing of its destination, and a change that gives it one new file.
        edit_page = "echo 2 >> web/report.csv"
        copies = [
            (transfer("az://lake/source/", "mirror/", mirror), "files mirror", add_blob("source")),
            (transfer("az://lake/second/", "az://lake/mirror/", mirror), "blobs mirror", add_blob("second")),
            (transfer(f"{web}/web/report.csv", "download/"), "files download", ""),
            (transfer(f"{web}/latest/report.csv", "az://lake/download/"), "blobs download", edit_page),
            (transfer("backup/", "restored/", restore), "files restored", "chmod 604 restored/notes.txt"),
            (
                transfer("backup/", "az://lake/restored/", {**restore, "include": ["*.txt"]}),
                "blobs restored",
                "",
            ),
        ]
        for task, _, _ in copies:
            part.run(task)

        saved_parts = interrupt_download(part)
        saved_blocks = interrupt_upload(part)
        known_files = poll_files(part)
        part.freeze()

        for task, listing, change in copies:
            remember = f"remember {listing}"
            written = f"written {listing}"
            about = f"copy to {task.document['transfer']['to']}"
            part.step(
                f"a repeated {about} writes nothing",
                task,
                prepare=remember,
                outputs=["copied=0"],
                check=written,
                found="",
            )
            if change:
                prepare = f"{change}; {remember}"
                part.step(
                    f"the next {about} writes what is new",
                    task,
                    prepare=prepare,
                    outputs=["copied=1"],
                    check=written,
                )

        digest = part.sh("blob large/large.bin | sha256sum")
        missing = LARGE_SIZE - saved_parts * PART_SIZE
        check = "ls -A partial | grep -vx large.bin || sha256sum < partial/large.bin"
        part.step(
            "a download resumes", large_copy("partial/"), check=check, found=digest, max_traffic=missing + MIB
        )

        # A block is downloaded from one container, and uploaded to the other.
        missing = LARGE_SIZE - saved_blocks * PART_SIZE
        check = "blob partial/large.bin | sha256sum"
        task = large_copy("az://lake/partial/")
        part.step(
            "an upload resumes", task, check=check, found=digest, max_traffic=LARGE_SIZE + missing + MIB
        )

        part.step(
            "a poller reports only the new file",
            file_poller(known_files),
            prepare="echo 3 | put_blob inbox/c.csv",
            check="grep ^file= outputs | cut -d' ' -f2",
            found="az://lake/inbox/c.csv\n",
        )


def add_blob(container: str) -> str:
    return f"echo new | put_blob {container}/new.txt"


def create_sources(part: Part) -> None:
    part.write("web/report.csv", "id\n1\n")
    part.write("large.bin", compressible(4, LARGE_SIZE))
    part.sh("""
        for name in source second mirror download restored large partial inbox; do
            blob "$name?restype=container" -X PUT -d ''
        done
        for name in source second; do
            echo 1 | put_blob $name/plain.txt
            echo 2 | put_blob_with_properties $name/dir/rich%20%C3%A9.csv
            blob $name/events.log -X PUT -d '' -H 'x-ms-blob-type: AppendBlob'
        done
        put_blob large/large.bin < large.bin; rm large.bin
        echo 1 | put_blob inbox/a.csv; echo 2 | put_blob inbox/b.csv
    """)

    create_tree(part, "tree")
    part.sh("setfacl -m u:1234:r tree/tagged")
    part.run(transfer("tree/", "backup/", {"backup": {"generations": 1}}))
    part.sh("rm -r tree")


def large_copy(to: str, **options: object) -> Task:
    if to.startswith("az://"):
        options["files"] = {"server_side": "never"}
    return transfer("az://lake/large/", to, options, concurrency=1)


def interrupt_download(part: Part) -> int:
    """Returns the number of parts that the partial file has."""

    def has_part() -> bool:
        return any(file.stat().st_blocks * 512 >= PART_SIZE for file in ROOT.glob("partial/.*"))

    part.interrupt(large_copy("partial/", max_rate=2 * MIB), has_part, signal.SIGTERM)
    manifest = min(ROOT.glob("partial/.*"), key=lambda file: file.stat().st_size)
    count = len(manifest.read_text().splitlines()) - 1
    assert count in (1, 2), count
    return count


def interrupt_upload(part: Part) -> int:
    """Returns the number of uncommitted blocks."""

    def count_blocks() -> int:
        return part.sh("blob 'partial/large.bin?comp=blocklist&blocklisttype=all' || true").count("<Block>")

    part.interrupt(large_copy("az://lake/partial/", max_rate=2 * MIB), count_blocks)
    assert count_blocks() in (1, 2)
    return count_blocks()


def file_poller(known_files: list[int]) -> Task:
    return Task({"wait": {"files": "az://lake/inbox/", "every": 50, "attempt": {"known_files": known_files}}})


def poll_files(part: Part) -> list[int]:
    """Returns the hashes that the servers keep for the reported files."""
    return [int(line.removeprefix("file=").split()[0], 16) for line in part.run(file_poller([])).outputs]


def record_local(release: Release) -> None:
    """A private directory is mirrored into an open one.

    A local file's version includes its inode number and change time, which no archive keeps. So this records
    them, next to the markers that the release has derived from them.
    """
    part = Part(release, "local-copies")
    part.sh("""
        mkdir -m 700 private; mkdir -m 755 open; mkdir private/dir
        echo 1 > private/a.txt; echo 22 > private/dir/b.txt; chmod 600 private/dir/b.txt
    """)
    part.cp("--mirror", "50", "private/", "open/")

    files: list[Json] = []
    for path in ("a.txt", "dir/b.txt"):
        source = (ROOT / "private" / path).stat()
        marker = os.getxattr(ROOT / "open" / path, "user.berth").decode()
        times = {"mtime_ns": source.st_mtime_ns, "ctime_ns": source.st_ctime_ns}
        files.append(
            {"path": path, "size": source.st_size, "inode": source.st_ino, **times, "marker": marker}
        )

    part.archive()
    (release.output / "local-copies.json").write_text(json.dumps(files, indent=1) + "\n")

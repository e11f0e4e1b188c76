"""File backups in format 1, which has no keys and no series, and lets several sources share a location."""

import hashlib

from .location import Location, create_tree, job_backup, on_day
from .part import ROOT, Part, Release, Task, transfer

# A location, and its next three backups.
History = tuple[Location, list[Task]]


def record(release: Release) -> None:
    with Part(release, "backups") as part:
        histories = [make(part) for make in (tree, job, pipe, shared)]

        part.freeze()
        for location, _ in histories:
            location.open()
        verify_job(part)
        select_among_sources(part)
        restore_in_place(part)

        for location, (first, repeat, following) in histories:
            part.step(
                f"the first new backup to {location.path} applies its retention",
                first,
                outputs=["files", "deleted"],
                check=location.list_survivors(),
            )
            location.restore_all()
            location.continue_with(repeat, following)
        check_objects(part)


def tree(part: Part) -> History:
    location = Location(part, "backups/tree/", "data/tree/")
    task = transfer(location.source, location.path, {"backup": {"generations": 5}})
    create_tree(part, location.source)
    for edit in ("true", "echo second >> notes.txt; rm deleted-later.txt", "echo more >> db/large.bin"):
        part.sh(f"cd {location.source}; {edit}")
        location.back_up(task)

    location.kill_backup(
        transfer(location.source, location.path, {"backup": {"generations": 5}, "max_rate": 1000})
    )
    return location, [task] * 3


def job(part: Part) -> History:
    """A job has a retry, a run for an earlier date, and an incomplete generation."""
    location = Location(part, "backups/daily/", f"{ROOT}/data/daily/")
    task = job_backup("daily", location.source, {"backup": {"generations": 4}, "verify": "read_back"})
    for run, day in [(1, 3), (2, 2), (3, 4), (3, 4)]:
        part.write(f"{location.source}today.txt", f"backup {len(location.generations)}\n")
        location.back_up(on_day(task, "daily", run, day))

    location.back_up_incompletely(on_day(task, "daily", 4, day=5))
    return location, [on_day(task, "daily", run, day=run + 1) for run in (5, 6, 7)]


def pipe(part: Part) -> History:
    location = Location(part, "backups/dump/", "dumps/shop.sql")
    task = job_backup("dump", "pipe:cat dumps/shop.sql", {"backup": {"generations": 4}})
    for run in (1, 2):
        part.write(location.source, f"INSERT INTO orders VALUES ({run});\n")
        location.back_up(on_day(task, "dump", run, day=run))
    return location, [on_day(task, "dump", run, day=run) for run in (3, 4, 5)]


def shared(part: Part) -> History:
    """Another path, and the same path on another host, are other sources. Their generations never expire."""
    location = Location(part, "backups/shared/", "")
    for run, (name, node) in enumerate(
        [("own", "elsewhere"), ("other", "corpus"), ("own", "corpus")], start=1
    ):
        location.source = f"{ROOT}/data/{name}/"
        part.write(f"{location.source}origin.txt", f"{name} on {node}\n")
        task = job_backup("shared", location.source, {"backup": {"generations": 1}})
        location.back_up(on_day(task, "shared", run, day=run, BERTH_NODE=node))
    return location, [on_day(task, "shared", run, day=run) for run in (4, 5, 6)]


def verify_job(part: Part) -> None:
    """`berth transfer verify` finds the generation of a run by the data version that the run has reported."""
    (version,) = part.sh("tail -qn1 backups/daily/generations/2025-03-03* | grep -oE '[0-9a-f]{64}'").split()
    options = {"backup": {"generations": 4}}
    task = transfer(f"{ROOT}/data/daily/", "backups/daily/", options, mode="verify", data_version=version)
    part.step("verify a run by its data version", task, outputs=["files", "bytes"])

    task = transfer("data/tree/", "backups/tree/", options, mode="verify")
    part.step("compare the latest generation with its source", task, outputs=["files", "bytes"])


def select_among_sources(part: Part) -> None:
    part.step(
        "a restore of `latest` mentions the other source",
        transfer("backups/shared/", "out/", {"backup": {"restore": "latest"}}),
        prepare="rm -rf out",
        log="is from another source or host",
        check="cat out/origin.txt",
        found="own on corpus\n",
    )


def restore_in_place(part: Part) -> None:
    part.step(
        "a restore leaves the ACL of an existing directory, which format 1 does not record",
        transfer("backups/tree/", "out/", {"backup": {"restore": "latest"}}),
        prepare="rm -rf out; mkdir -p out/shared; setfacl -d -m g:2345:rx out/shared",
        check="getfacl -cdn out/shared | grep 2345",
    )


def check_objects(part: Part) -> None:
    def path(content: bytes) -> str:
        name = hashlib.sha256(content).hexdigest()
        return f"backups/tree/objects/{name[:2]}/{name}"

    listing = transfer("backups/tree/", "", mode="generations")
    expired = path(b"old\n")
    part.expect("the object of an expired generation is deleted", listing, check=f"test ! -e {expired}")

    piece = path((ROOT / "data/tree/db/one-piece.bin").read_bytes())
    about = "an object that both formats name stays as it is"
    part.expect(about, listing, check=f"cmp data/tree/db/one-piece.bin {piece}")

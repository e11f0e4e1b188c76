"""File backups, as `berth cp` and jobs make them."""

from .location import Location, create_tree, job_backup, on_day
from .part import ROOT, Json, Part, Release, Task, in_run, transfer

# A location, the backup that repeats its last one, and the backup after that.
History = tuple[Location, Task, Task]


def record(release: Release) -> None:
    with Part(release, "backups") as part:
        makers = [plain, encrypted, shell_pipe, script_in_trial, daily_job, named_job, job_pipe, filtered_job]
        histories = [make(part) for make in makers]

        part.freeze()
        for location, repeat, following in histories:
            location.open()
            location.continue_with(repeat, following)


def copy_tree_three_times(location: Location, *flags: str) -> None:
    create_tree(location.part, location.source)
    location.part.sh(f"setfacl -m u:1234:r {location.source}tagged")

    edits = [
        "true",
        "echo second >> notes.txt; rm deleted-later.txt",
        "echo more >> db/large.bin; chmod 640 notes.txt",
    ]
    for edit in edits:
        location.part.sh(f"cd {location.source}; {edit}")
        location.add(location.part.cp("--generations", "4", *flags, location.source, location.path))


def plain(part: Part) -> History:
    """The series is derived from the host and the path."""
    location = Location(part, "backups/plain/", "data/plain/")
    copy_tree_three_times(location)

    location.kill_backup(
        transfer(location.source, location.path, {"backup": {"generations": 4}, "max_rate": 1000})
    )
    task = transfer(location.source, location.path, {"backup": {"generations": 4}})
    return location, task, task


def encrypted(part: Part) -> History:
    location = Location(part, "backups/encrypted/", "data/encrypted/", is_encrypted=True)
    copy_tree_three_times(location, "--key-file", "spec/encryption_key", "--series", "documents")

    backup = {"generations": 4, "encryption_key": "key", "series": "documents"}
    task = transfer(location.source, location.path, {"backup": backup})
    return location, task, task


def shell_pipe(part: Part) -> History:
    """A variable of the shell chooses the data."""
    location = Location(part, "backups/shell-pipe/", "dumps/crm.sql")
    command = "pipe:cat dumps/$DB.sql"
    for number in range(2):
        part.write(location.source, f"INSERT INTO customers VALUES ({number});\n")
        location.add(part.cp("--generations", "3", command, location.path, DB="crm"))

    task = Task(transfer(command, location.path, {"backup": {"generations": 3}}).document, {"DB": "crm"})
    return location, task, task


def script_in_trial(part: Part) -> History:
    """A task's script calls `berth cp`, once as a part of a trial."""
    location = Location(part, "backups/script/", "data/script/")
    task = transfer(location.source, location.path, {"backup": {"generations": 4, "series": "orders"}})
    for run, job in enumerate(["export", "export-trial", "export"]):
        part.write(f"{location.source}orders.csv", f"run\n{run}\n")
        variables = in_run(task, job, run, BERTH_NODE="corpus").environment
        flags = ["--generations", "4", "--series", "orders"]
        location.add(part.cp(*flags, location.source, location.path, **variables))

    task = Task(task.document, {"BERTH_TENANT": "acme", "BERTH_JOB": "export", "BERTH_TASK": "main"})
    return location, task, task


def daily_job(part: Part) -> History:
    """The series is derived from the job, which has a retry, a run for an earlier date and a trial."""
    location = Location(part, "backups/daily/", f"{ROOT}/data/daily/")
    options = {"backup": {"generations": 2, "keep_daily": 7, "keep_weekly": 2, "keep_monthly": 2}}
    task = job_backup("daily", location.source, options)
    trial = job_backup("daily", location.source, options, {"is_trial": True})

    def back_up(content: str, task: Task) -> None:
        part.write(f"{location.source}today.txt", content)
        location.back_up(task)

    back_up("Monday", on_day(task, "daily", 1, day=3))
    back_up("Tuesday", on_day(task, "daily", 2, day=4))
    back_up("Wednesday, for Sunday", on_day(task, "daily", 3, day=2))
    back_up("a trial", on_day(trial, "daily-trial", 4, day=5))
    location.back_up_incompletely(on_day(task, "daily", 5, day=5))
    back_up("Thursday", on_day(task, "daily", 6, day=6))
    back_up("Thursday, again", on_day(task, "daily", 6, day=6, BERTH_ATTEMPT="2"))
    return location, on_day(task, "daily", 7, day=7), on_day(task, "daily", 8, day=8)


def named_job(part: Part) -> History:
    location = Location(part, "backups/named/", "data/named/", is_encrypted=True)
    backup = {"generations": 3, "series": "invoices", "encryption_key": "key"}
    task = job_backup("named", location.source, {"backup": backup, "verify": "read_back"})
    for run in (1, 2):
        part.write(f"{location.source}invoice-{run}.txt", f"invoice {run}\n")
        location.back_up(on_day(task, "named", run, day=run))
    return location, on_day(task, "named", 3, day=3), on_day(task, "named", 4, day=4)


def job_pipe(part: Part) -> History:
    """A parameter chooses the data, and one run has had another value."""
    location = Location(part, "backups/dump/", "dumps/shop.sql")
    task = job_backup("dump", "pipe:cat dumps/$DB.sql", {"backup": {"generations": 4}})
    for run, database in enumerate(["shop", "other", "shop"], start=1):
        location.source = f"dumps/{database}.sql"
        part.write(location.source, f"INSERT INTO {database} VALUES ({run});\n")
        location.back_up(on_day(task, "dump", run, day=run, DB=database))
    return location, on_day(task, "dump", 4, day=4, DB="shop"), on_day(task, "dump", 5, day=5, DB="shop")


def filtered_job(part: Part) -> History:
    """The source and a pattern name the run's date, and the filters narrow after the first generation."""
    location = Location(part, "backups/filtered/", "data/filtered/03/")

    def on(day: int, run: int) -> Task:
        limits = {"min_size": 1, "max_size": 1 << 20, "newer_than": 36500 * 86_400_000}
        options: Json = {"backup": {"generations": 2}, "include": ["*.txt", f"{day:02}.log"]}
        if run > 1:
            options |= {"exclude": ["*.tmp.txt"], "files": limits}
        template = {"from": "data/filtered/${run.date}/", "include": ["*.txt", "${run.date}.log"]}
        return on_day(
            job_backup("filtered", f"data/filtered/{day:02}/", options, template), "filtered", run, day
        )

    for day in (1, 2, 3):
        location.source = f"data/filtered/{day:02}/"
        part.write(f"{location.source}report.txt", f"report {day}\n")
        part.write(f"{location.source}{day:02}.log", f"log {day}\n")
        location.back_up(on(day, run=day))
    return location, on(3, run=4), on(3, run=5)


def record_objects(release: Release) -> None:
    """Blobs with properties are backed up to another container."""
    with Part(release, "object-backups", "127.118.0.1", ["blob"]) as part:
        part.sh("""
            for name in source backup restored; do blob "$name?restype=container" -X PUT -d ''; done
            echo 1 | put_blob_with_properties source/orders.csv -H 'x-ms-access-tier: Cool'
            blob source/events.log -X PUT -d '' -H 'x-ms-blob-type: AppendBlob'
        """)
        task = transfer("az://lake/source/", "az://lake/backup/", {"backup": {"generations": 5}})
        (name,) = (line.split("=")[1] for line in part.run(task).outputs if line.startswith("generation="))

        def describe(container: str) -> str:
            headers = "^(content-(type|lang|disp)|cache-control|x-ms-(meta-team|blob-type|access-tier:))"
            return f"""
                for name in orders.csv events.log; do
                    blob {container}/$name -I | tr -d '\\r' | grep -iE '{headers}' | sort
                    blob {container}/$name
                done
                blob '{container}/orders.csv?comp=tags'
            """

        def restore(about: str) -> None:
            part.step(
                about,
                transfer("az://lake/backup/", "az://lake/restored/", {"backup": {"restore": name}}),
                prepare="for name in $(blobs restored | cut -f1); do blob restored/$name -X DELETE; done",
                check=describe("restored"),
                found=part.sh(describe("source")),
            )

        part.freeze()
        part.step("list the generations", transfer("az://lake/backup/", "", mode="generations"))
        restore("restore the blobs with their properties")

        if release.has_format_1:
            part.step("the first new backup keeps the generation", task, outputs=["files=2", "deleted=0"])
        count = "written blobs backup | grep -c ^objects/ || true"
        remember = "remember blobs backup"
        part.step("a repeated backup stores nothing", task, prepare=remember, check=count, found="0\n")
        add = f"echo new | put_blob source/new.txt; {remember}"
        part.step("the next backup stores what is new", task, prepare=add, check=count, found="1\n")
        restore("restore the first generation again")

"""Jobs that follow each other, caught at each event that changes which days they owe.

The tenant `dates` runs from Monday to Thursday at 10:00. A job's name starts with its event: an edit of
`after`, an edit of an upstream schedule (`retime`), a rollback, a pause or stop, a backfill or `--as-of`, or
a dismissal. A name that ends in `-up` is the case's upstream job, `-next` follows it, and `-report` joins it
by window at 06:00.
"""

from .host import Host, Json, wait_until
from .specs import after, daily, fail, job, mend, shell, work

TENANT = "dates"
MONDAY, TUESDAY, WEDNESDAY, THURSDAY, FRIDAY = (f"2026-11-0{day}" for day in range(2, 7))
APPROVAL = {"name": "approve", "approval": {"message": "Go on?"}}
DROPPED = ("after-edit-dropped", "rollback-dropped")


def report(name: str, **fields: object) -> Json:
    return daily(f"{name}-report", 6, after=[name], **fields)


def followed(spec: Json) -> list[Json]:
    return [spec, after(f"{spec['name']}-next", spec["name"]), report(spec["name"])]


def command(host: Host, *arguments: str, code: int = 0) -> None:
    host.berth(*arguments, "--tenant", TENANT, code=code)


def monday_night(host: Host) -> None:
    host.berth("tenant", "apply", TENANT, "--notify", "ops")
    for name, day in [
        ("fails-wednesday", WEDNESDAY),
        ("fails-thursday", THURSDAY),
        ("repaired-thursday", THURSDAY),
        ("depends-on-past", WEDNESDAY),
        ("after-edit-a1", THURSDAY),
        ("after-edit-a1-past", TUESDAY),
    ]:
        fail(TENANT, name, day)

    sources = [
        daily("early", 2),
        daily("late", 9),
        job("weekly", schedule="0 2 * * MON"),
        job("frequent", schedule="0 2,6,9 * * *"),
        job("berlin", schedule={"cron": "0 3 * * *", "timezone": "Europe/Berlin"}),
        daily("fails-wednesday", 2),
        daily("fails-thursday", 2),
        daily("repaired-thursday", 2),
    ]
    edits_of_after = [
        *(after(name, "late") for name in ("after-edit-a1", "after-edit-a1-past")),
        *(report(name) for name in ("after-edit-a1", "after-edit-a1-past")),
        after("after-edit-added", "early"),
        after("after-edit-paused", "late"),
        *followed(after("after-edit-owed", "fails-wednesday")),
        *(after(name, "fails-wednesday") for name in DROPPED),
        report("after-edit-dropped"),
    ]
    edits_of_schedules = [
        *followed(daily("retime-twice-up", 2)),
        *followed(daily("retime-lost-up", 9)),
        daily("retime-ahead-up", 9),
        after("retime-ahead-join", "early", "retime-ahead-up"),
        daily("retime-second-up", 2),
        after("retime-second-join", "retime-second-up", "retime-ahead-up"),
        daily("retime-zone-up", 2),
        after("retime-zone-next", "retime-zone-up"),
        daily("rollback-schedule-up", 9),
        after("rollback-schedule-next", "rollback-schedule-up"),
    ]
    pauses = [
        *followed(after("pause-owed-b1", "repaired-thursday")),
        after("pause-owed-repaired-paused", "repaired-thursday"),
        after("pause-owed-paused", "fails-thursday"),
        after("stop-owed", "repaired-thursday"),
        after("stop-owed-next", "stop-owed"),
        after("stop-owed-stopped", "fails-thursday"),
        *followed(after("pause-due", "early")),
        after("pause-due-paused", "early"),
        *followed(daily("pause-up", 2)),
    ]
    backfills = [
        *followed(daily("backfill-up", 2)),
        daily("as-of-up", 2),
        after("as-of-next", "as-of-up"),
        job("as-of-unscheduled-up"),
        after("as-of-unscheduled-next", "as-of-unscheduled-up"),
    ]
    others = [
        *followed(after("dismiss", "fails-wednesday")),
        *followed(after("stalled", "fails-wednesday")),
        after("stalled-join", "late", "fails-thursday"),
        after("joined-zones", "berlin", "late"),
        after("joined-frequent", "frequent"),
        job("joined-latest", after={"jobs": ["frequent", "early"], "join": "latest"}),
        report("frequent"),
        daily("depends-on-past", 2, depends_on_past=True),
        daily("waiting-for-run", 9, {"name": "wait", "wait_for_run": "fails-thursday"}, work(after=["wait"])),
    ]
    host.apply(TENANT, *sources, *edits_of_after, *edits_of_schedules, *pauses, *backfills, *others)

    host.berth("tenant", "apply", "customers")
    for name in ("acme", "globex"):
        host.berth("tenant", "apply", name, "--parent", "customers", "--notify", "ops")
    fail("acme", "template-up", WEDNESDAY)
    host.apply(
        "customers",
        daily("template-up", 2, for_each_tenant=True),
        job("template-weekly", schedule="0 2 * * MON", for_each_tenant=True),
        after("after-edit-template", "template-up", for_each_tenant=True),
    )


def tuesday_morning(host: Host) -> None:
    host.apply(TENANT, after("after-edit-a1-past", "early"))
    for name in ("pause-due", "pause-up"):
        command(host, "job", "pause", name)


def wednesday_morning(host: Host) -> None:
    for name in ("pause-due", "pause-up"):
        command(host, "job", "resume", name)
    for name in ("pause-due-paused", "after-edit-paused"):
        command(host, "job", "pause", name, "--note", "until the audit")


def thursday_morning(host: Host) -> None:
    """Makes the edits between the jobs at 06:00 and those at 09:00."""
    host.apply(
        TENANT,
        after("after-edit-a1", "early"),
        after("after-edit-added", "early", "late"),
        after("after-edit-paused", "early"),
        after("after-edit-owed", "early"),
        *(after(name, "weekly") for name in DROPPED),
        daily("retime-twice-up", 9),
        daily("retime-lost-up", 2),
        daily("retime-ahead-up", 18),
        daily("retime-second-up", 18),
        job("retime-zone-up", schedule={"cron": "0 2 * * *", "timezone": "Asia/Tokyo"}),
        daily("rollback-schedule-up", 2),
    )
    host.apply("customers", after("after-edit-template", "template-weekly", for_each_tenant=True))


def thursday_noon(host: Host) -> None:
    for name in ("rollback-dropped", "rollback-schedule-up"):
        command(host, "job", "rollback", name, "1")

    # This fails until the leader has found the stall.
    dismiss = ["job", "dismiss", f"{TENANT}/dismiss", "--from", WEDNESDAY, "--until", WEDNESDAY]
    wait_until("the dismissal", lambda: host.run(*dismiss).returncode == 0)

    for name in ("pause-owed-b1", "pause-owed-repaired-paused", "pause-owed-paused"):
        command(host, "job", "pause", name)
    for name in ("stop-owed", "stop-owed-stopped"):
        command(host, "job", "stop", name)
    mend(TENANT, "repaired-thursday", THURSDAY)
    command(host, "job", "run", "repaired-thursday", "--as-of", THURSDAY, "--wait")
    host.settle()
    for name in ("pause-owed-b1", "stop-owed"):
        command(host, "job", "resume", name)

    command(host, "job", "backfill", "backfill-up", "--from", "2026-10-30", "--until", "2026-11-01", "--wait")
    command(host, "job", "run", "as-of-up", "--as-of", FRIDAY, "--wait")
    command(host, "job", "run", "as-of-next", "--as-of", "2026-10-20", "--force", "--wait")
    command(host, "job", "run", "as-of-up", "--as-of", f"{WEDNESDAY}T15:30:00Z", "--wait")
    command(host, "job", "run", "as-of-unscheduled-up", "--as-of", THURSDAY, "--wait")

    region = {"region": {"default": "eu"}}
    host.apply(
        TENANT,
        daily("as-of-unscheduled-up", 2),
        daily("backfill-active-up", 2, APPROVAL, work(after=["approve"])),
        after("backfill-active-next", "backfill-active-up"),
        job("partial-join-left", shell("true"), params=region),
        job("partial-join-right", shell("true"), params=region),
        job("partial-join", shell("true"), after=["partial-join-left", "partial-join-right"], params=region),
    )
    command(host, "job", "backfill", "backfill-active-up", "--from", MONDAY, "--until", WEDNESDAY)
    command(host, "job", "run", "partial-join-left", "--as-of", THURSDAY, "-p", "region=us", "--wait")

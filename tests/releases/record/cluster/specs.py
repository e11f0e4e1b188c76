"""Builds the specs of the recorded jobs."""

from .host import DATA, Json, write

RESOURCES = {"cpu": "100m", "memory": "32Mi"}
WORK = """\
test ! -e "/srv/data/fail/$BERTH_TENANT-$BERTH_JOB-$DAY" || exit 3
echo "$BERTH_TENANT/$BERTH_JOB $BERTH_LOGICAL_DATE" >> /srv/data/ran
echo "done $DAY"
"""


def shell(script: str, name: str = "main", **fields: object) -> Json:
    return {"name": name, "exec": {"command": ["sh", "-c", script]}, "resources": RESOURCES, **fields}


def work(**fields: object) -> Json:
    """Returns a task that notes its job and date in /srv/data/ran, unless `fail` was called for them."""
    return {**shell(WORK, env={"DAY": "${run.date}"}), **fields}


def job(name: str, *tasks: Json, **fields: object) -> Json:
    return {"name": name, "tasks": list(tasks) or [work()], **fields}


def daily(name: str, hour: int, *tasks: Json, **fields: object) -> Json:
    return job(name, *tasks, schedule=f"0 {hour} * * *", **fields)


def after(name: str, *upstream: str, **fields: object) -> Json:
    return job(name, after=list(upstream), **fields)


def fail(tenant: str, name: str, day: str) -> None:
    write(DATA / f"fail/{tenant}-{name}-{day}", "")


def mend(tenant: str, name: str, day: str) -> None:
    (DATA / f"fail/{tenant}-{name}-{day}").unlink()

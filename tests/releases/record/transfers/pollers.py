"""The checkpoints of queue pollers, and the jobs that remote tasks have submitted."""

from .part import ROOT, Json, Part, Release, Task
from .servers import PORTS

HOST = "127.118.0.3"
URL = f"http://{HOST}:{PORTS['http']}"
QUEUE = "azqueue://queues/orders"
TOPIC = "kafka://broker/clicks"
SERVICES: dict[str, Json] = {
    "http": {
        "submit": f"{URL}/jobs",
        "body": '{"name": "{key}"}',
        "find": f"{URL}/jobs/{{key}}",
        "status": f"{URL}/jobs/{{id}}",
        "cancel": f"{URL}/cancel/{{id}}",
        "succeeded": ["success"],
        "failed": ["dead"],
    },
    "livy": {"url": URL, "body": '{"file": "job.py"}'},
    "yarn": {"url": URL, "body": "{}"},
}


def poller(location: str, checkpoint: str | None = None) -> Task:
    attempt = {"deadline_ms": 0, "checkpoint": checkpoint}
    return Task({"wait": {"queue": {"location": location, "base64": False}, "attempt": attempt}})


def remote(kind: str, is_submitted: bool) -> Task:
    attempt = {"key": f"berth-{kind}-1", "inherited": is_submitted, "submitted": is_submitted}
    return Task({"remote": {"options": {"kind": kind, "every": 50, **SERVICES[kind]}, "attempt": attempt}})


def send(text: str) -> str:
    """Returns a script that adds a message which never expires."""
    body = f"<QueueMessage><MessageText>{text}</MessageText></QueueMessage>"
    return f"queue 'orders/messages?messagettl=-1' -d '{body}' > /dev/null"


def poll(part: Part, location: str) -> str:
    return part.run(poller(location)).outputs[0].removeprefix("checkpoint=")


def submit(part: Part, kind: str) -> None:
    part.interrupt(
        remote(kind, is_submitted=False), lambda: f"-{kind}-" in (ROOT / "jobs.ndjson").read_text()
    )


def record(release: Release) -> None:
    with Part(release, "pollers", HOST, ["queue", "http"]) as part:
        part.sh(f"queue orders -X PUT -d ''; {send('first')}; {send('second')}")
        receipts = poll(part, QUEUE)
        part.write("logs/clicks", "1\n2\n3\n")
        offsets = poll(part, TOPIC)

        part.write("jobs.ndjson", "")
        for kind in SERVICES:
            submit(part, kind)
        part.freeze()

        count = "queue 'orders?comp=metadata' -I | tr -d '\\r' | grep -i approximate | cut -d' ' -f2"
        part.step(
            "a queue's poller deletes the accepted messages, and reports the new one",
            poller(QUEUE, receipts),
            prepare=send("third"),
            check=f"grep ^message= outputs | cut -d' ' -f2; {count}",
            found="third\n1\n",
        )
        part.step(
            "a topic's poller reports only the new offsets",
            poller(TOPIC, offsets),
            prepare="echo 4 >> logs/clicks",
            check="grep ^message= outputs",
            found='message=1:1-2@t1 {"partition":1,"start":1,"end":2}\n',
        )

        for kind in SERVICES:
            part.step(
                f"a remote task finds its {kind} job, and submits no other",
                remote(kind, is_submitted=True),
                prepare="touch finished",
                outputs=["id", "state"],
                check="wc -l < jobs.ndjson",
                found=f"{len(SERVICES)}\n",
            )

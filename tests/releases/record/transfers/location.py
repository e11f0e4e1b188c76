"""A backup location, with what its source held at the time of each generation."""

import random
from dataclasses import dataclass, field

from .part import ROOT, Json, Part, Task, in_run, transfer

REJECTED = 79
# Makes root unable to read a file with the mode 000.
WITHOUT_PRIVILEGES = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]


def compressible(seed: int, size: int) -> bytes:
    """Returns content that takes little space in the corpus, although no two of its pieces are the same."""
    block = random.Random(seed).randbytes(1021) * 64
    return b"".join(block + str(number).encode() for number in range(size // len(block) + 1))[:size]


def create_tree(part: Part, path: str) -> None:
    """Creates a private directory with every kind of entry and attribute."""
    part.write(f"{path}/db/large.bin", compressible(1, 9 << 20))
    part.write(f"{path}/db/one-piece.bin", compressible(2, 300 << 10))
    part.sh(rf"""
        cd {path}; chmod 700 .
        mkdir empty-directory shared; chmod 2770 shared; setfacl -d -m g:2345:rx shared
        echo first > notes.txt; echo old > deleted-later.txt; : > empty
        echo secret > private; chmod 600 private; chown 1234:2345 private
        echo 'echo hello' > run.sh; chmod 4755 run.sh
        echo odd > '100% "quoted" é'; echo raw > "$(printf 'not-utf8-\xff')"
        echo tagged > tagged; setfattr -n user.team -v ops tagged; ln tagged tagged-again
        truncate -s 8388609 sparse; ln -s db/large.bin link; ln -s "$(printf '/missing-\xfe%%')" dangling
        mkfifo fifo; touch -d '1969-07-20 20:17:40.5' empty
    """)


def job_backup(job: str, source: str, options: Json, template: Json | None = None) -> Task:
    """Returns the task that the servers make of a job's backup."""
    unrendered = {
        "job": job,
        "from": source,
        **{name: options.get(name, []) for name in ("include", "exclude")},
    }
    return transfer(source, f"backups/{job}/", options, backup={**unrendered, **(template or {})})


def on_day(task: Task, job: str, run: int, day: int, **variables: str) -> Task:
    return in_run(task, job, run, BERTH_LOGICAL_DATE=f"2025-03-{day:02}T03:00:00Z", **variables)


@dataclass
class Generation:
    name: str
    content: str
    is_complete: bool


@dataclass
class Location:
    part: Part
    path: str
    # The directory that is backed up, or the file that a `pipe:` command prints.
    source: str
    is_encrypted: bool = False
    # The arguments of `find` that select what the filters do.
    selection: str = ""
    generations: list[Generation] = field(default_factory=list)

    def describe(self, path: str) -> str:
        if not self.source.endswith("/"):
            return f"sha256sum < {path}{'output' if path.endswith('/') else ''}"
        attributes = "" if self.part.release.has_format_1 else f"; describe_attributes {path}"
        return f"describe {path} {self.selection}{attributes}"

    def add(self, name: str, is_complete: bool = True) -> None:
        self.generations.append(Generation(name, self.part.sh(self.describe(self.source)), is_complete))

    def back_up(self, task: Task, is_complete: bool = True) -> None:
        before = self.names()
        self.part.run(task, 0 if is_complete else REJECTED, () if is_complete else WITHOUT_PRIVILEGES)
        (name,) = self.names() - before
        self.add(name, is_complete)

    def back_up_incompletely(self, task: Task) -> None:
        self.part.sh(f"echo unread > {self.source}locked; chmod 000 {self.source}locked")
        self.selection = "! -name locked"
        self.back_up(task, is_complete=False)
        self.part.sh(f"rm {self.source}locked")

    def kill_backup(self, task: Task) -> None:
        """Leaves the lease of a backup that was killed long ago."""
        leases = ROOT / self.path / "leases"
        self.part.write(f"{self.source}slow.bin", compressible(3, 9 << 20))
        self.part.interrupt(task, lambda: any(not file.name.startswith(".") for file in leases.iterdir()))
        self.part.sh(f"rm {self.source}slow.bin; touch -d 2020-01-01 {leases}/*")

    def names(self) -> set[str]:
        return {file.name.split(".")[0] for file in (ROOT / self.path).glob("generations/2*")}

    def read(self, to: str, restore: str | None = None, mode: str = "copy") -> Task:
        backup: Json = {"restore": restore} if restore else {}
        if self.is_encrypted:
            backup["encryption_key"] = "key"
        return transfer(self.path, to, {"backup": backup} if backup else {}, mode=mode)

    def restore_all(self) -> None:
        """Lists, verifies and restores each recorded generation that still exists."""
        for generation in (it for it in self.generations if it.name in self.names()):
            about = f"generation {generation.name} of {self.path}"
            check = self.read("", generation.name, "check")
            if self.part.release.has_format_1:
                self.part.expect(f"verify {about}", check, log="verified: ")
            else:
                self.part.step(f"verify {about}", check, outputs=["files", "bytes"])

            self.part.step(
                f"restore {about}",
                self.read("out/", generation.name),
                prepare="rm -rf out",
                code=0 if generation.is_complete else REJECTED,
                check=self.describe("out/"),
                found=generation.content,
            )

    def open(self) -> None:
        self.part.step(f"list {self.path}", self.read("", mode="generations"))
        if not self.part.release.has_format_1:
            self.part.step(f"list the files of {self.path}", self.read("", "latest", "list"))
        self.restore_all()

    def count_objects(self) -> str:
        return f"written files {self.path}objects | wc -l"

    def list_survivors(self) -> str:
        names = " ".join(f"-e {generation.name}" for generation in self.generations)
        return f"ls {self.path}generations | cut -d. -f1 | grep {names} || true"

    def continue_with(self, repeat: Task, following: Task) -> None:
        """Backs up the unchanged source, and then a changed one."""
        remember = f"remember files {self.path}objects"
        self.part.step(
            f"a repeated backup to {self.path} stores nothing",
            repeat,
            prepare=remember,
            outputs=["files", "copied"],
            check=self.count_objects(),
            found="0\n",
        )

        changed = f"{self.source}added.txt" if self.source.endswith("/") else self.source
        self.part.step(
            f"the next backup to {self.path} stores what is new",
            following,
            prepare=f"echo added >> {changed}; {remember}",
            outputs=["files", "copied=1"],
            check=self.count_objects(),
            found="1\n",
        )

        self.part.step(
            f"the latest generation of {self.path} is the new one",
            self.read("out/", "latest"),
            prepare="rm -rf out",
            check=f"diff <({self.describe(self.source)}) <({self.describe('out/')}); {self.list_survivors()}",
        )
        self.restore_all()

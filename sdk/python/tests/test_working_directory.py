"""What is uploaded, and what becomes of the files that tasks write next to it.

Each task has its own copy of the uploaded project, so later tasks do not see what it writes there, and Berth
warns about such files. `job(name, body, calls)` is a job file whose task `work` runs `body`.
`cluster.check(directory, line, *texts)` runs a command line, which must print each text, and must succeed
unless `succeeds=False`.
"""

import random
import subprocess
from pathlib import Path

import pytest
from cluster import ROOT, Cluster, write

import berth
from berth._selection import Selection

RUN = "berth job run flows.py --wait"


def repository(directory: Path, files: dict[str, str]) -> Path:
    subprocess.run(["git", "init", "-q", directory], check=True)
    return write(directory, files)


def job(name: str, body: str, calls: str = "work()") -> str:
    head = f"import berth, glob, os, pathlib\n@berth.task\ndef work(n=0):\n    {body}\n"
    return f"{head}@berth.job({name!r})\ndef flow():\n    {calls}\n"


def test_run_names_the_files_that_tasks_left_behind(cluster: Cluster, tmp_path: Path) -> None:
    flows = job("lost", "open(f'out/{n}.csv', 'w').close()", "work.map([1, 2, 3])")
    repository(tmp_path, {"flows.py": flows, "out/.gitkeep": ""})
    cluster.check(tmp_path, RUN, "`work` left out/1.csv", "2 other tasks", "${run.dir}", "volume")


def test_replaced_file_is_reported_or_missing(cluster: Cluster, tmp_path: Path) -> None:
    flows = """
    import berth, os, pathlib
    RATES = pathlib.Path(__file__).parent / "out/rates.json"

    @berth.task
    def fetch():
        RATES.parent.mkdir(exist_ok=True)
        pathlib.Path("new").write_text("new")
        os.replace("new", RATES)

    @berth.task
    def report():
        return RATES.read_text()

    @berth.job
    def stale():
        fetch() >> report()
    """
    repository(tmp_path, {"flows.py": flows, "out/rates.json": "old"})
    cluster.check(tmp_path, RUN, "`fetch` left out/rates.json (changed)")
    write(tmp_path, {".gitignore": "out/"})
    missing = "`out/rates.json` is not among the uploaded files"
    cluster.check(tmp_path, RUN, missing, ".berthignore", "left out: out", succeeds=False)


def test_all_kinds_of_task_start_in_a_writable_project(cluster: Cluster, tmp_path: Path) -> None:
    spec = """
    apiVersion: berth/v1
    kind: Job
    name: kinds
    tasks:
      - { name: module, python: { module: tool } }
      - name: shell
        exec: { command: [sh, -ec, 'grep old logs/a.log; echo "log<logs/a.log" > $BERTH_OUTPUT'] }
      - { name: own, exec: { command: [grep, given, logs/a.log] }, files: { logs/a.log: given } }
      - { name: list, exec: { command: [touch, scratch] } }
      - { name: item, after: [list], for_each: "${tasks.list.outputs.none}", exec: { command: ["false"] } }
    """
    tool = "assert open('logs/a.log').read() == 'old'; print('more', file=open('logs/a.log', 'a'))"
    repository(tmp_path, {"job.yaml": spec, "tool.py": tool, "logs/a.log": "old"})
    output = cluster.check(tmp_path, "berth job run job.yaml --wait", "`module` left logs/a.log (changed)")
    assert output.count("warning") == 2, output


def test_path_in_the_project_is_valid_in_later_tasks(cluster: Cluster, tmp_path: Path) -> None:
    body = "return n.read_text() if n else pathlib.Path('data').resolve()"
    write(tmp_path, {"flows.py": job("paths", body, "work(work())"), "data": ""})
    assert "warning" not in cluster.check(tmp_path, RUN)


def test_dbt_works_after_a_local_build(cluster: Cluster, tmp_path: Path) -> None:
    profile = "shop: { target: dev, outputs: { dev: { type: duckdb, path: shop.duckdb } } }"
    spec = """
    apiVersion: berth/v1
    kind: Job
    name: dbt
    defaults: { resources: { memory: 1Gi } }
    tasks: [{ name: build, python: { module: dbt.cli.main, args: [build, --no-send-anonymous-usage-stats] } }]
    """
    files = {"dbt_project.yml": "{ name: shop, profile: shop }", "profiles.yml": profile, "job.yaml": spec}
    project = (ROOT / "examples/dbt/pyproject.toml").read_text()
    write(tmp_path, files | {"models/one.sql": "select 1 as id", "pyproject.toml": project})
    cluster.check(tmp_path, "uv run dbt build --no-send-anonymous-usage-stats")
    cluster.check(tmp_path, "berth job run job.yaml --wait", "logs/dbt.log (changed)")


def test_ignored_files_stay_behind(cluster: Cluster, client: berth.Client, tmp_path: Path) -> None:
    ignored = ["prod.env", ".envrc", ".dlt/secrets.toml", "sa.json", "a.tfstate", "debug.log"]
    patterns = "\n".join([*ignored[:4], "*.tfstate", "*.log", "data"])
    body = (
        "return sorted(p for p in glob.glob('**', recursive=True, include_hidden=True) if 'berth' not in p)"
    )
    files = {"flows.py": job("ignored", body), ".gitignore": patterns, ".env": "TARGET=warehouse"}
    repository(
        tmp_path, files | dict.fromkeys(ignored, "secret") | {"seed.log": "", ".berthignore": "!seed.log"}
    )
    (tmp_path / "data").symlink_to("/usr")
    (tmp_path / ".#flows.py").symlink_to("ann@laptop.1234")

    # The four files are the three below and `.berthignore`, which the task omits from its listing.
    cluster.check(tmp_path, RUN, ": 4 files, ", "note: .env stays on this machine")
    seen = set(client.result(next(client.runs("ignored")), "work"))
    assert {path for path in seen if "pycache" not in path} == {".gitignore", "flows.py", "seed.log"}
    write(tmp_path, {"debug.log": "changed", "other.log": "new", ".DS_Store": "Finder"})
    cluster.check(tmp_path, "berth job apply flows.py", "unchanged, version 1")


def test_warns_if_the_spec_names_a_file_that_is_left_out(cluster: Cluster, tmp_path: Path) -> None:
    repository(tmp_path, {"flows.py": job("named", "pass", "work('data/a.csv')"), "data/a.csv": ""})
    write(tmp_path, {".gitignore": "data/"})
    cluster.check(tmp_path, "berth job validate flows.py", "names data/a.csv", "add `!/data` to .berthignore")


@pytest.mark.parametrize("seed", range(25))
def test_cli_and_sdk_select_what_git_would_track(
    cluster: Cluster, client: berth.Client, tmp_path: Path, seed: int
) -> None:
    choose = random.Random(seed)
    names = ["a", "b.csv", "c d", "{a,e}"]
    paths = {
        "/".join([*choose.choices(["x", "y"], k=choose.randrange(3)), choose.choice(names)])
        for _ in range(20)
    }
    patterns = [
        "a",
        "/a",
        "*.csv",
        "x",
        "x/",
        "y/*",
        "x/**",
        "**/y/a",
        "/x/y",
        "c d",
        "{a,e}",
        "[ab]*",
        "*",
        "*/",
    ]

    # The project is `p`. Each level gets three patterns, each negated with a chance of one in three. The top
    # level never gets the last two patterns, which would ignore `p` itself.
    files = {f"p/{path}": path for path in paths}
    for directory in ["", "p/", "p/x/"]:
        lines = (
            choose.choice(["", "", "!"]) + pattern
            for pattern in choose.sample(patterns[: 14 if directory else 12], 3)
        )
        files[f"{directory}.gitignore"] = "\n".join(lines)
    project = repository(tmp_path, files) / "p"
    subprocess.run(["git", "add", "-f", choose.choice(sorted(paths))], cwd=project, check=True)

    # Git is the reference for the SDK's selection.
    listed = cluster.check(project, "git ls-files --cached --others --exclude-standard").splitlines()
    assert sorted(map(str, Selection(project))) == sorted(listed)

    # The CLI reports "unchanged" only if it selects the same files as the SDK.
    spec = berth.Job(f"selected-{seed}", upload=project)
    spec.add("work", exec={"command": ["true"]})
    client.apply(spec)
    (tmp_path / "job.json").write_text(spec.text)
    cluster.check(tmp_path, "berth job apply job.json --upload p", "unchanged")


def test_links_and_wildcards_upload_nothing_private(
    cluster: Cluster, client: berth.Client, tmp_path: Path
) -> None:
    files = dict.fromkeys(["shared", "untracked", "p/a", "p/key", "p/w/.env", "p/w/b"], "")
    project = repository(tmp_path, files | {".gitignore": "key", ".berthignore": "!p/w/*\n!named"}) / "p"
    cluster.check(tmp_path, "git add shared")

    # A link is uploaded only if its target is uploaded (w/0) or tracked by Git (w/1). Other links and `.env`
    # files must be named in `.berthignore`, as `named` is; a wildcard is not enough.
    for number, target in enumerate(
        ["../a", "../../shared", "../../untracked", "../key", ".env", "/etc/passwd"]
    ):
        (project / f"w/{number}").symlink_to(target)
    (project / "named").symlink_to("key")
    assert sorted(map(str, Selection(project))) == ["a", "named", "w/0", "w/1", "w/b"]
    spec = berth.Job("links", upload=project)
    spec.add("work", exec={"command": ["true"]})
    client.apply(spec)
    write(tmp_path, {"job.json": spec.text})
    cluster.check(tmp_path, "berth job apply job.json --upload p", "unchanged", "w/.env, w/2, w/3, w/4, w/5")


def test_client_and_log_report_writes(
    client: berth.Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    spec = berth.Job("writes", upload=write(tmp_path, {"a": "1", "b": "2", ".env.example": ""}))
    spec.add("copy", exec={"command": ["cp", "-p", "a", "b"]})
    spec.add("fail", exec={"command": ["sh", "-c", "touch failed; exit 1"]}, allow_failure=True)
    spec.add("skip", exec={"command": ["sh", "-c", "touch skipped; exit 7"]}, skip_exit_codes=[7])
    spec.add("clash", exec={"command": ["true"]}, files={"a/x": ""}, allow_failure=True)
    run = client.run(spec)
    printed = capsys.readouterr().err
    assert "`copy` left b (changed)" in printed and "variables" not in printed
    assert {"failed", "skipped"} <= {line.text.split("directory: ")[-1] for line in client.logs(run)}
    assert "the uploaded file `a`" in str(run.view)


def test_call_files_are_outside_the_project(cluster: Cluster, tmp_path: Path) -> None:
    write(tmp_path, {"flows.py": job("clean", "assert not list(pathlib.Path().rglob('*.json'))")})
    cluster.check(tmp_path, RUN)


@pytest.mark.parametrize(
    ("body", "hint"),
    [
        ("import absent", "`absent` is not installed"),
        ("import subprocess; subprocess.run(['absent'])", "`absent` is not in PATH"),
        ("open('beside')", "Use `etl/beside`"),
    ],
)
def test_hint_fits_what_is_missing(cluster: Cluster, tmp_path: Path, body: str, hint: str) -> None:
    repository(tmp_path, {"etl/flows.py": job("hints", body), "etl/beside": "", "requirements.txt": ""})
    assert ".berthignore" not in cluster.check(
        tmp_path, "berth job run etl/flows.py --wait", hint, succeeds=False
    )

"""Child processes, new versions of Python, and errors that name the user's code. These need no cluster."""

import importlib.metadata
import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from cluster import other_python, write

import berth
from berth._rejections import describe
from berth.v1.errors_pb2 import FieldViolation

FILE = "dags/sales/daily.py"


class Project:
    """Exports a job as the CLI does, and runs its first task as a node does, with no SDK installed."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = write(directory / "work", {".git/HEAD": "", "requirements.txt": ""})
        self.python = os.path.realpath(sys.executable)

    def _start(self, *arguments: object, packages: list[str], **env: str) -> subprocess.CompletedProcess[str]:
        links = self.directory / packages[0]
        links.mkdir(exist_ok=True)
        for spec in filter(None, map(find_spec, packages)):
            if not (links / spec.name).exists():
                (links / spec.name).symlink_to(Path(str(spec.origin)).parent)

        env |= {"PATH": os.environ["PATH"], "PYTHONPATH": str(links)}  # Exposes only the linked packages.
        command = [self.python, *map(str, arguments)]
        return subprocess.run(command, cwd=self.root, env=env, capture_output=True, text=True, timeout=120)

    def export(self, source: str) -> Any:
        """Returns the reply, or else the error message."""
        write(self.root, {FILE: source})
        write(self.directory, {"request.json": json.dumps({"file": FILE})})
        process = self._start(
            "-m", "berth._cli", "export", self.directory, packages=["berth"], PYTHONSAFEPATH="1"
        )
        if process.returncode:
            return process.stderr
        (reply,) = json.loads((self.directory / "reply.json").read_text()).values()
        return reply

    def run(self, source: str, node_python: str | None = None) -> subprocess.CompletedProcess[str]:
        reply = self.export(source)
        self.python = node_python or self.python
        assert isinstance(reply, dict), reply
        self.spec = reply["jobs"][0]["spec"]
        task = self.spec["tasks"][0]
        write(self.root, reply["extra_files"] | task["files"])

        env = {
            "BERTH_OUTPUT": f"{self.directory}/output",
            "BERTH_TASK": task["name"],
            "BERTH_TASK_COUNT": "1",
        }
        return self._start(
            ".berth/run.py", *task["python"]["args"], packages=["joblib", "cloudpickle"], **env
        )


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def flow(body: str = "pass", task: str = "", job: str = "", calls: str = "work()") -> str:
    return f"import berth\n@berth.task({task})\ndef work(): {body}\n@berth.job({job})\ndef flow(): {calls}\n"


CHILDREN = """
import concurrent.futures, dataclasses, multiprocessing, subprocess, sys
import berth

@dataclasses.dataclass
class Box:
    number: int

def plain(number):
    return Box(number)

@berth.task
def decorated(number):
    return Box(number)

@berth.task
def work():
    import joblib

    functions = [plain, Box, decorated, decorated.options("copy"), berth.task(plain)]
    expected = [Box(1)] * len(functions)
    for method in ["fork", "spawn", "forkserver"]:
        with multiprocessing.get_context(method).Pool(1) as pool:
            assert [pool.apply(function, [1]) for function in functions] == expected
    with concurrent.futures.ProcessPoolExecutor(1) as pool:
        assert [pool.submit(function, 1).result() for function in functions] == expected
    assert joblib.Parallel(n_jobs=2)(joblib.delayed(function)(1) for function in functions) == expected
    for arguments in [["-c", "import daily"], ["-m", "daily"], [__file__]]:
        subprocess.run([sys.executable, *arguments], check=True, cwd="/")
    print(berth.__version__)

@berth.job
def flow():
    print("recorded")
    work()
"""


@pytest.mark.parametrize("is_newest", [False, True])
def test_children_import_the_module_without_recording_its_job(project: Project, is_newest: bool) -> None:
    if is_newest:
        project.python = other_python("NEWEST")
    process = project.run(CHILDREN)
    assert process.returncode == 0, process.stderr
    assert process.stdout.split() == [importlib.metadata.version("berth-scheduler")]


@pytest.mark.parametrize("files", [["wave.py"], ["wave/__init__.py"], ["__init__.py", "library.py"]])
def test_neighbors_of_the_job_do_not_shadow_the_libraries_of_a_program(
    project: Project, files: list[str]
) -> None:
    write(project.root, {f"dags/sales/{name}": "" for name in files})
    code = "from wave import open; import importlib.util; assert not importlib.util.find_spec('library')"
    body = f"subprocess.run([sys.executable, '-c', {code!r}], check=True)"
    process = project.run("import subprocess, sys\n" + flow(body))
    assert process.returncode == 0, process.stderr


@pytest.mark.parametrize(("client", "node"), [("OLDEST", "NEWEST"), ("NEWEST", "OLDEST")])
def test_node_rebuilds_a_function_with_another_python(project: Project, client: str, node: str) -> None:
    source = """
    import berth

    @berth.job
    def flow():
        import math
        first = lambda: "first"
        scales = [lambda number, by=by: number * by for by in (2, 3)]

        @berth.task
        def work(start: int = 1):
            print(first(), [math.floor(scale(start + 0.5)) for scale in scales])

        work()
    """
    project.python = other_python(client)
    process = project.run(source, other_python(node))
    assert process.stdout == "first [3, 4]\n", process.stderr


def test_deferred_annotations_may_name_what_is_undefined(project: Project) -> None:
    source = """
    import berth, dataclasses

    @dataclasses.dataclass
    class Tree:
        parent: Tree | None
        rows: pandas.DataFrame | None = None

    @berth.task
    def each(rows: pandas.DataFrame) -> list[Later]: ...

    @berth.job
    def flow(limit: int | None = None) -> Later:
        @berth.task
        def work(tree: Tree, rows: Later = None) -> Later:
            return Tree(tree), [1]

        tree, numbers = work(Tree(None))
        each.map(numbers)
    """
    project.python = other_python("NEWEST")
    process = project.run(source)
    assert process.returncode == 0, process.stderr
    assert project.spec["params"]["limit"]["type"] == "integer"
    assert "outside `if TYPE_CHECKING:`" in project.export(source.replace("int | None", "Later"))


@pytest.mark.parametrize(
    ("source", "pointer", "marked"),
    [
        (flow(task="env={'é': ''}, retries=3"), "/tasks/0/retries", "retries=3"),
        (flow(task="retry={\n'on': [1,\n'x']}"), "/tasks/0/retry/on/1", "'x'"),
        (flow(task="timeout=1", calls="work.options(timeout=2)()"), "/tasks/0/timeout", "timeout=2"),
        (flow(job="defaults=dict(\ntimeout=3)"), "/defaults/timeout", "timeout=3"),
        (flow(job="requirements=['-r']"), "/tasks/0/python/requirements/0", "requirements=['-r']"),
        (
            flow(calls="berth.group('g')(lambda: berth.add_task('s', if_='true'))()"),
            "/tasks/0/tasks/0/if",
            "if_='true'",
        ),
        ("import berth\nberth.Job('j').add('a',\ndelay=4)", "/tasks/0/delay", "delay=4"),
    ],
)
def test_fields_map_to_their_source(project: Project, source: str, pointer: str, marked: str) -> None:
    origin = project.export(source)["jobs"][0]["origins"][pointer]
    line = Path(origin["file"]).read_text().splitlines()[origin["line"] - 1]
    assert line[origin["column"] - 1 :][: origin["length"]] == marked


@pytest.mark.parametrize(
    "field", ["container='a'", "env={'A': {1}}", "files=[]", "serializer='x'", "retry={'on': [OSError()]}"]
)
def test_values_that_no_spec_can_hold_name_their_line(project: Project, field: str) -> None:
    assert project.export(flow(task=f"\n{field}")).startswith(f"{FILE}:3: ")  # Just below `@berth.task(`.


def test_client_names_the_line_of_a_violation() -> None:
    line = sys._getframe().f_lineno
    job = berth.Job("job", defaults={"timeout": "soon"})
    job.add("late", delay="1s")
    job.add("early", delay="1s")

    delay = [FieldViolation(path="tasks[0].delay")]
    assert f".py:{line + 1}: " in describe([FieldViolation(path="tasks[0].timeout")], job)
    assert f".py:{line + 2}: " in describe(delay, job)
    assert f".py:{line + 3}: " in describe(delay, job, ["early", "late"])


@pytest.mark.parametrize("is_default", [False, True])
@pytest.mark.parametrize(
    ("raised", "is_retried"), [("ConnectionResetError", True), ("BrokenPipeError", False), ("OSError", False)]
)
def test_retry_accepts_classes(project: Project, raised: str, is_retried: bool, is_default: bool) -> None:
    field = "retry={'max_attempts': 3, 'on': (ConnectionError, 'timed_out'), 'not_on': BrokenPipeError}"
    fields = {"job": f"defaults=dict({field})"} if is_default else {"task": field}
    code = project.run(flow(f"raise {raised}", **fields)).returncode

    # A spec cannot name classes, so the SDK maps them to exit codes. `ConnectionResetError` and
    # `BrokenPipeError` are both subclasses of `ConnectionError`, but `not_on` wins. `OSError` is only its
    # base class.
    retry = (project.spec["defaults"] if is_default else project.spec["tasks"][0])["retry"]
    assert code and "timed_out" in retry["on"]
    assert (code in retry["on"] and code not in retry["not_on"]) == is_retried


@pytest.mark.parametrize(
    ("body", "hint"),
    [
        ("open('${run.dir}/a')", 'work("${run.dir}")'),
        ("int('${params.limit}')", 'work(berth.variable("params.limit"))'),
        ("open('a')", "as an argument"),
        ("import utils.defaults", "Import it as `dags.utils.defaults`"),
    ],
)
def test_hint_in_a_task_shows_what_works(project: Project, body: str, hint: str) -> None:
    write(project.root, {"dags/utils/defaults.py": ""})
    assert hint in project.run(flow(body)).stderr


def test_no_package_is_suggested_for_a_local_module(project: Project) -> None:
    write(project.root, {"dags/utils/defaults.py": "A = 1"})
    error = project.export("from utils.defaults import A")
    assert error.endswith("dags/utils/defaults.py. Import it as `dags.utils.defaults`.\n")
    assert project.run("from dags.utils.defaults import A\n" + flow()).returncode == 0
    assert "has no module `typo`" in project.export("import dags.utils.typo")
    assert "declare the package" in project.export("import absent")

    (project.root / "requirements.txt").unlink()
    assert f"make {project.root}/dags the project" in project.export("import utils.defaults")
    write(project.root, {"dags/requirements.txt": ""})
    assert project.export("import utils.defaults")["jobs"] == []


def test_standard_library_behind_a_symlink_is_not_part_of_the_project(project: Project) -> None:
    prefix = project.directory / "linked"
    prefix.symlink_to(sys.base_prefix)
    (project.directory / "python").write_text(
        f'#!/bin/sh\nPYTHONHOME="{prefix}" exec "{project.python}" "$@"\n'
    )
    (project.directory / "python").chmod(0o755)
    project.python = str(project.directory / "python")
    source = """
    import berth

    @berth.job
    def flow():
        from collections import Counter
        berth.task("work")(lambda: print(Counter("aa")["a"]))()
    """
    process = project.run(source)
    assert process.stdout == "2\n", process.stderr


def test_job_that_is_built_from_fields_cannot_store_a_secret(project: Project) -> None:
    source = """\
    import berth, os
    os.environ["API_KEY"] = "-".join(["sk", "83hd92kq"])
    berth.Job("built").add("a", env={"KEY": os.environ["API_KEY"]})
    """
    assert project.export(source).startswith(f"{FILE}:3: this line would store the value of $API_KEY")

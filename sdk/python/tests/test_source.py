"""Code that would mean something else in a job function than its author expects.

A job function runs when the job is recorded, so a time, random number or secret that it passes on would be
frozen into the spec. The fixture `load(body, top, head)` writes and imports `frozen.py`, and returns its
job. Within that file, `load` is a task.

The expected line numbers follow from the file's layout: `HEAD` has lines 1 to 8, and `top` starts at line 9.
If `top` is empty, the decorator and signature in `head` are lines 10 and 11, and `body` starts at line 12.
"""

import importlib
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from datetime import date
from pathlib import Path

import pytest
from cluster import Cluster, write

import berth
from berth._authoring.ambient import observed

HEAD = """\
import berth, contextlib, datetime as dt, os, random, time, uuid
from datetime import date, datetime, timedelta
from os import getenv
import settings

@berth.task
def load(*values, day=None):
    return datetime.now(), os.environ["INSIDE"]
"""
SETTINGS = """\
import os, datetime
TABLE = "orders"
def password(): return os.getenv("PASSWORD")
class Config:
    TABLE = "orders"
    host = property(lambda self: os.environ.get("HOST"))
    def stamp(self):
        return datetime.date.today()
config = Config()
"""
DATACLASS = "import dataclasses as d\n@d.dataclass\nclass C: at: object = d.field(default_factory={})"
Load = Callable[..., berth.Job]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    def load(
        body: str, top: str = "", head: str = "@berth.job\ndef flow():", is_cli: bool = True
    ) -> berth.Job:
        indented = "".join(f"    {line}\n" for line in body.split("\n"))
        write(tmp_path, {"frozen.py": f"{HEAD}{top}\n{head}\n{indented}", "settings.py": SETTINGS})
        with observed(sees_imports=True) if is_cli else nullcontext():
            job: berth.Job = importlib.import_module("frozen").flow
        assert job.text
        return job

    monkeypatch.syspath_prepend(tmp_path)
    for name in ["API_KEY", "DB_PASSWORD", "HOST", "PASSWORD", "APP_WAREHOUSE"]:
        monkeypatch.setenv(name, f"value-of-{name.lower()}")
    yield load
    for name in ["frozen", "settings"]:
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("body", "top", "place", "remedy"),
    [
        ("load(datetime.now() - timedelta(days=1))", "", "frozen.py:12", "berth.RUN_DATE"),
        ("load(dt.date.today().strftime('%Y-%m'))", "", "frozen.py:12", "berth.RUN_DATE"),
        ("load(time.strftime('%F'))", "", "frozen.py:12", "berth.RUN_DATE"),
        ("load(str(uuid.uuid4()))", "", "frozen.py:12", "a random value"),
        ("load(random.randint(1, 9))", "", "frozen.py:12", "a random value"),
        ("load(os.environ.get('DB_PASSWORD'))", "", "frozen.py:12", "berth secret set"),
        ("load(getenv('API_KEY'))", "", "frozen.py:12", "berth secret set"),
        ("load(BEFORE)", "TODAY = date.today(); BEFORE = TODAY - timedelta(1)", "frozen.py:9", "RUN_DATE"),
        ("load(day())", "def day(): return date.today()", "frozen.py:9", "RUN_DATE"),
        ("each.map([1])", "@berth.group\ndef each(n): load(time.time())", "frozen.py:10", "RUN_DATE"),
        (
            "own()",
            "@berth.task(env={'A': getenv('API_KEY', '')})\ndef own(): pass",
            "frozen.py:9",
            "berth secret set",
        ),
        ("load(C)", "C = {}; C.update(pw=os.environ['PASSWORD'])", "frozen.py:12", "berth secret set"),
        ("load(C.get('a'))", "C = {'a': []}; C['a'].append(time.time())", "frozen.py:9", "RUN_DATE"),
        ("load(C().at)", DATACLASS.format("datetime.now"), "frozen.py:14", "RUN_DATE"),
        ("load(c.at)", DATACLASS.format("lambda: time.time()") + "\nc = C()", "frozen.py:11", "RUN_DATE"),
        ("load(settings.password())", "", "frozen.py:12", "berth secret set"),
        ("load(settings.config.stamp())", "", "settings.py:8", "RUN_DATE"),
        ("load(pd.Timestamp.now().month)", "import pandas as pd", "frozen.py:12", "RUN_DATE"),
        ("load(pd.Timestamp('today').month)", "import pandas as pd", "frozen.py:12", "RUN_DATE"),
        ("load(pd.to_datetime('now').month)", "import pandas as pd", "frozen.py:12", "RUN_DATE"),
        ("import numpy\nload(str(numpy.datetime64('today')))", "", "frozen.py:13", "RUN_DATE"),
        ("np.random.seed(0); load(random.random())", "import numpy as np", "frozen.py:12", "a random value"),
        ("random.seed(0); load(np.random.rand())", "import numpy as np", "frozen.py:12", "a random value"),
        ("np.random.seed(); load(np.random.rand())", "import numpy as np", "frozen.py:12", "a random value"),
        ("load(np.random.rand())", "import numpy as np", "frozen.py:12", "a random value"),
        ("load(np.random.default_rng().random())", "import numpy as np", "frozen.py:12", "a random value"),
    ],
)
def test_refuses_frozen_values(load: Load, body: str, top: str, place: str, remedy: str) -> None:
    with pytest.raises(berth.GraphError, match=f"{place}: .*{remedy}"):
        load(body, top)


@pytest.mark.parametrize("call", ["make(uuid.uuid4())", "make(used=date.today())", "outer(time.time())"])
def test_refuses_the_frozen_arguments_of_a_job_factory(load: Load, call: str) -> None:
    factory = "def make(used):\n @berth.job\n def made(): load(used)\n return made\n"
    with pytest.raises(berth.GraphError, match=r"frozen\.py:15: this line reads"):
        load(f"flow = {call}", f"{factory}def outer(a): return make(a)", "if True:")


def test_warns_of_a_parameter_that_cannot_be_none(load: Load) -> None:
    (warning,) = load(
        "load(n)", head="@berth.job\ndef flow(n: int | None = 5, m: int | None = None):"
    ).warnings
    assert "`n` can never be None" in warning


@pytest.mark.parametrize("is_cli", [False, True])
def test_refuses_a_frozen_default(load: Load, is_cli: bool) -> None:
    with pytest.raises(berth.GraphError, match=r"frozen\.py:11: this line reads the clock"):
        load("load(day)", head="@berth.job\ndef flow(day: date = date.today()):", is_cli=is_cli)


@pytest.mark.parametrize(
    ("body", "top", "message"),
    [
        ("load(TODAY - timedelta(days=7))", "TODAY = date.today()", "9: this line reads the clock"),
        ("load(M)", "import pandas as pd; M = pd.Timestamp.now().month", "9: this line reads the clock"),
        ("berth.add_task('a', env={'ID': f'/in/{ID}'})", "ID = uuid.uuid4()", "9: this line reads a random"),
        ("load(KEY)", "KEY = getenv('API_KEY')", r"12: .* value of \$API_KEY"),
        ("berth.task('a')(lambda: H)()", "H = getenv('HOST')", r"12: .* `H` .*\$HOST"),
        ("berth.task('a')(lambda: getenv('HOST'))()", "H = getenv('HOST')", r"12: .* `HOST` .*\$HOST"),
    ],
)
def test_client_refuses_what_was_read_before_the_job(load: Load, body: str, top: str, message: str) -> None:
    with pytest.raises(berth.GraphError, match=rf"frozen\.py:{message}"):
        load(body, top, is_cli=False)


@pytest.mark.parametrize(
    ("variable", "is_secret"),
    [
        ("S3_KEY=in/orders.csv", False),
        ("INPUT_KEY=in/9f86d081884c7d659a2f.csv", False),
        ("JIRA_PROJECT_KEY=DATA", False),
        ("DATE_KEY=20260131", False),
        ("PASS_THRESHOLD=0.95", False),
        ("SECRET_MANAGER_PROJECT=acme-prod", False),
        ("SECRET_ID=prod/warehouse", False),
        ("DB_PASSWORD_PROD=hunter2", True),
        ("STRIPE_KEY=sk_test_a1b2c3d4e5f6g7h8i9", True),
        ("VAULT_SECRET_ID=841771dc-11c9-bbc7-bcac-6a3945a69cd9", True),
        ("SLACK_WEBHOOK_URL=https://hooks.example/services/T0/B0/XXXXXXXX", True),
    ],
)
def test_tells_secrets_from_settings(
    load: Load, monkeypatch: pytest.MonkeyPatch, variable: str, is_secret: bool
) -> None:
    name, value = variable.split("=")
    monkeypatch.setenv(name, value)
    with pytest.raises(berth.GraphError, match=f"value of .{name}") if is_secret else nullcontext():
        load(f"load(getenv({name!r}))")


@pytest.mark.parametrize(
    ("value", "user", "password"),
    [
        ("etl:Xk29fjQ1mzPq7abcdef", "V.split(':')[0]", "V.split(':')[1]"),
        ("loader:hunter-two", "V.split(':')[0]", "V.split(':')[1]"),
        ("loader,Xk29fjQ1mzPq7abcdef,eu-west", "V.split(',')[::2]", "V.split(',')[1]"),
        ("warehouse:warehouse", "V.split(':')[0]", "V"),
        ('{"user": "loader", "password": "hunter-two"}', "loads(V)['user']", "loads(V)['password']"),
        ('{"user": "warehouse", "password": "warehouse"}', "loads(V)['user']", "V"),
        ('{"db": [{"id": "loader", "pw": "hunter-two"}]}', "loads(V)['db'][0]['id']", "loads(V)['db']"),
    ],
)
def test_tells_the_password_in_credentials_from_the_user(
    load: Load, monkeypatch: pytest.MonkeyPatch, value: str, user: str, password: str
) -> None:
    monkeypatch.setenv("DB_CREDENTIALS", value)
    top = "from json import loads; V = getenv('DB_CREDENTIALS', '')"
    with pytest.raises(berth.GraphError, match=r"frozen\.py:12: .*value of \$DB_CREDENTIALS"):
        load(f"load({password})", top)
    del sys.modules["frozen"]
    load(f"load({user})  # The user.", top)


@pytest.mark.parametrize("top", ["", "COPY = dict(os.environ)"])
def test_accepts_a_word_that_is_also_an_unread_password(
    load: Load, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, top: str
) -> None:
    monkeypatch.setenv("POSTGRES_PASSWORD", "analytics")
    monkeypatch.chdir(write(tmp_path, {"database.yaml": "analytics"}))
    load("with open('database.yaml') as file: load(file.read())", top)


SETTINGS_MODEL = """\
import functools, pydantic_settings
class Model(pydantic_settings.BaseSettings, env_prefix='APP_', env_file='.env'):
    warehouse: str = 'dev'
    region: str = 'us'
    retries: int = 3
MODEL = Model()"""


HOST = "H = getenv('HOST', 'dev')"
CONNECT = """\
import socket
with socket.create_server(('127.0.0.1', 0)) as server:
    socket.create_connection(server.getsockname()).close()"""


@pytest.mark.parametrize(
    ("top", "message"),
    [
        (f"{HOST}\n{CONNECT}", "would see another value of `H`"),
        (f"{CONNECT}\n{HOST}", "may see another value of `H`.*connects to a server"),
        (f"if not getenv('HOST'): time.sleep(600)\n{HOST}", "may see .*(takes too long|does not finish)"),
        (f"{HOST}; H = os.path.join(os.path.dirname(__file__), H)", "would see another value of `H`"),
    ],
)
def test_refuses_a_setting_although_the_import_is_cut_short(
    load: Load, monkeypatch: pytest.MonkeyPatch, top: str, message: str
) -> None:
    if "sleep" in top:
        monkeypatch.setattr("berth._authoring.settings._PROBE_TIMEOUT_SECONDS", 1)
    with pytest.raises(berth.GraphError, match=rf"frozen\.py:\d+: a task {message}.*\$HOST"):
        load("berth.task('a')(lambda host: H)(H)", top)


@pytest.mark.parametrize(("result", "is_refused"), [("5", False), ("S.H", True)])
def test_a_static_method_uses_only_what_it_names(load: Load, result: str, is_refused: bool) -> None:
    top = f"class S:\n {HOST}\n @staticmethod\n def n(): return {result}"
    with pytest.raises(berth.GraphError, match=r"`S\.H` .*\$HOST") if is_refused else nullcontext():
        load("if S.H != 'dev': berth.task('a')(lambda: S.n())()", top)


FACTORY = "import dataclasses as d, functools\n@d.dataclass\nclass C: at: str = d.field(default_factory={})"
CHAIN = "import collections; C = collections.ChainMap(os.environ, {'HOST': 'dev', 'N': '1'})"
PARTIAL = "import functools; host = functools.partial(os.getenv, 'HOST', 'dev')"


@pytest.mark.parametrize(
    ("value", "top"),
    [
        ("C().at", FACTORY.format("lambda: os.getenv('HOST', 'dev')")),
        ("C().at", "def host(): return os.environ.get('HOST')\n" + FACTORY.format("host")),
        ("C().at", FACTORY.format("functools.partial(os.getenv, 'HOST')")),
        ("host()", "V = 'HOST'\ndef host(): return os.getenv(V, 'dev')"),
        ("host()", "V = 'host'\ndef host(): return os.getenv(V.upper(), 'dev')"),
        ("os.getenv(V)", "V = 'HOST'"),
        ("C['HOST']", CHAIN),
        ("host()", PARTIAL),
        ("Model().warehouse", SETTINGS_MODEL),
        ("[Model().warehouse, os.getenv('ABSENT')]", SETTINGS_MODEL),
    ],
)
def test_refuses_a_variable_that_both_sides_read(load: Load, value: str, top: str) -> None:
    with pytest.raises(
        berth.GraphError, match=r"frozen\.py:\d+: a task would .*\$(HOST|APP_WAREHOUSE); read a"
    ):
        load(f"own({value})", f"{top}\n@berth.task\ndef own(value): return {value}")


@pytest.mark.parametrize(
    ("of_job", "of_task", "top"),
    [
        ("C()", "value.at", FACTORY.format("lambda: os.getenv('HOST', 'dev')")),
        ("C['HOST']", "C['N']", CHAIN),
        ("host()", "n()", f"{PARTIAL}; n = functools.partial(os.getenv, 'N')"),
        ("env('HOST')", "env('N')", "def env(name): return os.getenv(name)"),
        ("host()", "host()", "V = 'HOST'\ndef host(): return os.getenv(V, 'value-of-host')"),
        ("len(env())", "env()", "def env(): return {**os.environ}"),
        ("Model().warehouse", "Model().retries", SETTINGS_MODEL),
    ],
)
def test_accepts_a_variable_that_only_the_job_uses(load: Load, of_job: str, of_task: str, top: str) -> None:
    load(f"own({of_job})", f"{top}\n@berth.task\ndef own(value): return {of_task}")


def test_accepts_a_constant_after_a_connection(load: Load) -> None:
    load("if H != 'dev': berth.task('a')(lambda: TABLE)()", f"{CONNECT}\n{HOST}\nTABLE = 'orders'")


@pytest.mark.parametrize(
    "path", ["'generated'", "os.path.dirname(__file__) + '/generated'", "'{}/generated'"]
)
def test_comparing_settings_changes_no_file(
    load: Load, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.chdir(tmp_path)
    load("load(H)", f"{HOST}\nwith open({path.format(tmp_path)}, 'w') as file: file.write(H)")
    assert (tmp_path / "generated").read_text() == os.environ["HOST"]


def test_only_the_settings_that_a_task_uses_count(load: Load, tmp_path: Path) -> None:
    with pytest.raises(berth.GraphError, match=r"`MODEL\.warehouse` .*\$APP_WAREHOUSE"):
        load("berth.task('a')(lambda: MODEL.warehouse)()", SETTINGS_MODEL)
    del sys.modules["frozen"]
    assert load("berth.task('a')(lambda: MODEL.retries + 10)()", SETTINGS_MODEL).warnings == []


def test_refuses_a_setting_from_a_file_that_is_not_uploaded(
    load: Load, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(write(tmp_path, {".env": "APP_REGION=eu"}))
    with pytest.raises(berth.GraphError, match=r"`MODEL\.region` .*`\.env` is not uploaded"):
        load("berth.task('a')(lambda: MODEL.region)()", SETTINGS_MODEL)


@pytest.mark.parametrize(
    ("change", "top"),
    [
        ("G.loc[0, 'a'] = 2", "import pandas as pd; G = pd.DataFrame({'a': [1]})"),
        ("G[0] = 2", "import numpy as np; G = np.zeros(2)"),
        ("G.host = 'prod'", "import threading; G = threading.local()"),
        ("G['host'] = 'prod'", "import collections; G = collections.ChainMap()"),
        ("G.random()", "G = random.Random(1)"),
        ("with G.option_context('mode.chained_assignment', None): load()", "import pandas as G"),
        ("with G.errstate(divide='raise'): load()", "import numpy as G"),
    ],
)
def test_refuses_a_change_to_a_library_s_state(load: Load, change: str, top: str) -> None:
    with pytest.raises(berth.GraphError, match=r"frozen\.py:1[23]: the job function has changed"):
        load(f"{change}\nberth.task('a')(lambda: G)()", top)


def test_accepts_a_recent_date_that_is_written_out(load: Load) -> None:
    assert load(f"load(dt.{repr(date.today()).removeprefix('datetime.')})").warnings == []


@pytest.mark.parametrize(
    ("body", "top"),
    [
        ("load(berth.RUN_DATE, date(2026, 1, 1), settings.TABLE, settings.Config.TABLE)", ""),
        ("load(settings.config.TABLE)", ""),
        ("@berth.task\ndef inner(): return time.time()\ninner()", ""),
        ("berth.task(plain)()", "def plain(): return time.time()"),
        ("logging.warning('at %s', datetime.strptime('2020', '%Y'))", "import logging"),
        ("load(os.getenv('ABSENT'), date(2020, 1, 2).strftime('%F'), f'{date(2020, 1, 2):%Y}')", ""),
        ("load(random.Random(1).random(), str(uuid.uuid5(uuid.NAMESPACE_DNS, 'a')))", ""),
        (
            "np.random.seed(1)\nload(np.random.rand(), np.random.default_rng(1).random())",
            "import numpy as np",
        ),
        ("print(pd.Timestamp.now())\nload(pd.Timestamp('2020-01-01').month)", "import pandas as pd"),
        ("load(settings.config.host)", ""),
        ("load(1)", "if __name__ == '__main__': load(date.today())"),
        ("try:\n    import missing\nexcept ImportError:\n    load()", ""),
        ("with open(__file__) as file:\n    load(file.readline())", ""),
        ("helper()", "try:\n    def helper(): load()\nfinally:\n    pass"),
    ],
)
def test_accepts_ordinary_code(load: Load, body: str, top: str) -> None:
    assert load(body, top).warnings == []


@pytest.mark.parametrize(
    ("body", "top"),
    [
        ("try:\n    load() >> load()\nfinally:\n    load()", ""),
        ("try:\n    helper()\nexcept Exception:\n    pass", "def helper(): berth.add_task('a')"),
        ("with contextlib.suppress(Exception):\n    load.map([1])", ""),
        ("with own():\n    load()", "@contextlib.contextmanager\ndef own():\n try: yield\n finally: load()"),
    ],
)
def test_rejects_try_around_task_calls(load: Load, body: str, top: str) -> None:
    with pytest.raises(berth.GraphError, match=r"berth\.finally_"):
        load(body, top)


def test_cli_and_client_refuse_the_job(
    load: Load, cluster: Cluster, client: berth.Client, tmp_path: Path
) -> None:
    with pytest.raises(berth.GraphError):
        load("load(datetime.now())")
    with pytest.raises(berth.GraphError, match=r"frozen\.py:12: this line reads the clock"):
        client.validate(sys.modules["frozen"].flow)
    for command in ["validate", "apply --plan", "apply -o json"]:
        line = f"berth job {command} frozen.py"
        cluster.check(tmp_path, line, "frozen.py:12: this line reads the clock", succeeds=False)

    built = "import berth, time\nberth.Job('built').add('a', delay=f'{time.time():.0f}ms')"
    write(tmp_path, {"built.py": built})
    cluster.check(tmp_path, "berth job apply built.py", "built.py:2: this line reads", succeeds=False)

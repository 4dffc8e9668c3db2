"""The documentation shows the actual output of the simulator, the store and the example jobs."""

from __future__ import annotations

import re
import sys
from functools import partial
from pathlib import Path
from runpy import run_path

import pytest
from code_rules import ROOT, python_files, sources
from documented_examples import code_blocks, matches, run_page
from harness import programs
from support import engine, eventually, run

from engine.kv.admin.endpoints import resolve_cluster
from engine.shards.group_client import GroupClient
from engine.storage.member_dir import create_member_dir
from engine_cmd import main as program

PAGE = ROOT / "docs/internals/labs.md"
EXAMPLES = re.findall(r"^\$ engine (sim .+)\n((?:.+\n)+?)```$", PAGE.read_text(), re.MULTILINE)


def test_documentation_has_examples() -> None:
    assert {command.split()[1] for command, _ in EXAMPLES} == {"locks", "views", "pb"}
    assert not matches("a b", "a c")
    assert matches("a b c d", "a … c …")


@pytest.mark.parametrize(("command", "shown"), EXAMPLES, ids=[command for command, _ in EXAMPLES])
def test_simulations_print_the_documented_output(command: str, shown: str) -> None:
    ran = engine(*command.split())
    assert ran.code == 1
    printed = iter(ran.out.splitlines())
    for line in shown.splitlines():
        assert any(matches(one, line) for one in printed), (
            f"not there, or not in this order: {line}"
        )


# --- the store -----------------------------------------------------------------------------------


def test_store_examples_in_python_work(tmp_path: Path) -> None:
    one, many = code_blocks("docs/store/using.md", "From Python")
    try:
        assert engine("kv", "up", "--dir", "store", "--detach", cwd=tmp_path).code == 0
        ran = run([sys.executable, "-c", one], cwd=tmp_path)
        assert (ran.code, ran.err) == (0, "")
        words = [
            "[b'Ada', b'Grace']",
            "compare-and-set succeeded",
            "token …",
            "… b'users/2' b'Grace'",
        ]
        words.append("… b'users/2' b'Grace Hopper'")
        assert all(map(matches, ran.out.splitlines(), words)), ran.out
        assert len(ran.out.splitlines()) == len(words)
        ran = run([sys.executable, "-c", many], cwd=tmp_path)
        assert ran == (0, "1000 keys\n", "")
    finally:
        ran = engine("kv", "down", "--cluster", str(tmp_path / "store"))
    assert ran == (0, "", "")


# --- writing jobs --------------------------------------------------------------------------------

MISTAKES = {
    'yield {"line": line}, 1': "The key … cannot be stored: dict is not a type of keys; use text",
    "yield line, line.split": "The value of type … for key … cannot be stored: … use text, bytes",
    "[(line, 1)]": "returned None, not pairs: is a `yield` missing?",
    'keys = "int"': "keys must be one of …, not 'int'",
    'records = "file"': "records must be one of …, not 'file'",
    "partition = lambda self, key, partitions: partitions": "returned 10; … an int from 0 to 9",
}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))  # the job's folder is added to it
    return tmp_path


def test_example_jobs_print_the_documented_output(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run_page(ROOT / "docs/jobs/writing.md", capsys)
    tests = [value for name, value in run_path("examples.py").items() if name.startswith("test_")]
    assert tests
    for test in tests:
        test()


@pytest.mark.parametrize("page", ["counting", "words", "fields"])
def test_counting_examples_print_the_documented_output(
    page: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run_page(ROOT / f"docs/jobs/{page}.md", capsys)


@pytest.mark.parametrize(("code", "message"), MISTAKES.items(), ids=MISTAKES)
def test_job_mistakes_are_explained(
    code: str, message: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    where = "" if re.match(r"\w+ = ", code) else "def map(self, document, line): "
    (folder / "job.py").write_text(
        f"from engine.mapreduce.apps.index import Index\nclass Wrong(Index):\n    {where}{code}\n"
    )
    (folder / "in.txt").write_text("to be\n")
    assert program.run(["mr", "run", "job.py", "in.txt", "--out", "out"]) != 0
    errors = capsys.readouterr().err.splitlines()
    assert any(matches(line, f"…{message}") for line in errors), errors


# --- architecture --------------------------------------------------------------------------------


def test_names_on_the_architecture_page_exist() -> None:
    defined = set()
    for path in [*ROOT.glob("engine/**/*.py"), *ROOT.glob("engine/**/*.pyi")]:
        owner, text = "", path.read_text()
        for indent, name in re.findall(r"^( {4})?(?:class|def) (\w+)", text, re.MULTILINE):
            owner = owner if indent else name
            defined |= {name, f"{owner}.{name}"}
    page = (ROOT / "docs/internals/architecture.md").read_text()
    names = set(re.findall(r"`([A-Z][\w.]+|[a-z]+_\w+)`", page))
    assert names
    assert not names - defined


# --- links ---------------------------------------------------------------------------------------

PAGES = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/*.md")]


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", one).strip().lower().replace(" ", "-") for one in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_links_and_paths_exist(page: Path) -> None:
    text = page.read_text()
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        path, _, anchor = target.partition("#")
        if "://" in target:
            continue
        file = page.parent / path if path else page
        assert file.exists(), target
        assert not anchor or anchor in anchors(file), target
    if page.name != "CHANGELOG.md":
        for path in re.findall(r"`((?:engine|tests|cmd|ext|benchmarks)/[\w./-]+)`", text):
            placeholder = re.search(r"[A-Z]{3}|/x\.|/out/", path)
            assert placeholder or (ROOT / path).exists(), path


def test_paths_in_the_source_exist() -> None:
    """Docstrings and comments of the product name only files that exist."""
    missing = [
        f"{source.path}: {path}"
        for source in sources()
        if python_files("engine", "cmd")(source.path)
        for path in re.findall(r"`((?:engine|ext|tests|cmd)/[\w/]+\.\w+)`", source.text)
        if not (ROOT / path).exists() and "/x." not in path
    ]
    assert not missing


# --- a sharded store on several hosts -------------------------------------------------------------


CONNECT_BY_HAND = """
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.sharding import GroupEndpoints
from engine.shards.controller import ShardController
from engine.shards.group_client import enable_sharding

SHARDS, KEYS = 16, "keys"


def endpoints(hosts, port):
    return tuple(f"tcp://{host}:{port}" for host in hosts)


controllers, group = ("c1", "c2", "c3"), ("a1", "a2", "a3")
with ShardController(endpoints(controllers, 7002), token=KEYS) as controller:
    controller.create(SHARDS, endpoints(controllers, 7001))
    store = resolve_cluster(",".join(endpoints(group, 7003)), KEYS)
    enable_sharding(store, 1, SHARDS, endpoints(controllers, 7001))
    controller.join({1: GroupEndpoints(endpoints(group, 7002), endpoints(group, 7001))})
"""
"""The program of the documentation of release 0.2."""


def test_program_of_release_0_2_connects_groups_on_several_hosts(tmp_path: Path) -> None:
    """Each host is a process here, with sockets in its folder instead of ports."""
    sockets = {7001: "peers", 7002: "clients", 7003: "admin"}
    code = re.sub(
        r"tcp://\{host\}:\{port\}", f"ipc://{tmp_path}/{{host}}/{{port}}", CONNECT_BY_HAND
    )
    for port, name in sockets.items():
        code = code.replace(str(port), repr(name))
    assert engine("keys", "new", "ann", "--dir", str(tmp_path / "keys")).code == 0
    with programs(tmp_path) as start:
        for store in "ca":
            hosts = [tmp_path / f"{store}{number}" for number in (1, 2, 3)]
            members = {create_member_dir(str(host)): host for host in hosts}
            initial = ",".join(f"{member}=ipc://{host}/peers" for member, host in members.items())
            for host in hosts:
                start("kv", "serve", "--dir", host, "--initial", initial)
        admins = ",".join(f"ipc://{tmp_path}/a{number}/admin" for number in (1, 2, 3))
        eventually(lambda: len(resolve_cluster(admins).statuses()) == 3, description="the group")
        ran = run([sys.executable, "-c", code], cwd=tmp_path)
        assert ran.code == 0, ran.err
        clients = ",".join(f"ipc://{tmp_path}/a{number}/clients" for number in (1, 2, 3))
        assert engine("kv", "put", "greeting", "hello", "--cluster", clients).code == 0
        assert engine("kv", "get", "greeting", "--cluster", clients).out == "hello\n"
        with GroupClient(clients.split(",")) as group:
            answer = group.shards()
        assert answer is not None
        assert (answer.group, len(answer.shards)) == (1, 16)
        controllers = clients.replace(f"{tmp_path}/a", f"{tmp_path}/c")
        for number, part in enumerate((clients, controllers)):
            status = partial(engine, "shards", "status", "--cluster", part)
            # The code is 4 while a part elects its leader.
            ran = eventually(lambda status=status: (one := status()).code != 4 and one)
            assert (ran.code, "group 1: owns 16 shards, serves 16, 1 key" in ran.out) == (0, True)
            ran = engine("shards", "backup", f"{tmp_path}/backup{number}", "--cluster", part)
            assert ran.out.startswith("16 shards"), ran
        for verb in ("join", "rebuild-controller"):
            ran = engine("shards", verb, "--cluster", clients, cwd=tmp_path)
            assert (ran.code, "the folder of the store or its cluster" in ran.err) == (2, True)

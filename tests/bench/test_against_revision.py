"""Benchmarks with `--against REVISION`, on real repositories. No test depends on a speed: the two
sides differ in their memory or their output."""

import json
import os
import shlex
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from support import engine

from engine.bench.machine import filesystem
from engine.runtime.system import can_watch_threads

pytestmark = [
    pytest.mark.forked_programs("engine_cmd.instruments.bench", "engine.bench.command_benchmark"),
    pytest.mark.skipif(not can_watch_threads(), reason="needs duets"),
]
PYTHON = f"{shlex.quote(sys.executable)} -S"
SMALL, LARGE = "size = 1\n", "size = 10**8\n"
MAIN = "from package.sizes import size\nmemory = b'x' * size\n"
C_MAIN = '#include <stdio.h>\nint main(void) { puts("%s"); }\n'
JOB = """
import sizes
from engine.mapreduce import Job, Sum

class Lines(Job):
    reduce = Sum()

    def map(self, document, line):
        b"x" * sizes.size
        yield open("label.csv").read(), 1
"""
UNDECIDED = 5


def git(*arguments, cwd=None):
    settings = "user.name=test", "user.email=test@example.invalid", "protocol.file.allow=always"
    flags = [word for one in settings for word in ("-c", one)]
    return subprocess.run(["git", *flags, *arguments], cwd=cwd, check=True, capture_output=True)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def commit(files):
    write(files)
    git("add", ".")
    git("commit", "-m", "change")


@pytest.fixture(autouse=True)
def tree(tmp_path, monkeypatch):
    """A repository, as the current folder, whose branch `main` needs little memory."""
    for name in ("the tree", "tmp"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "the tree")
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    git("init", "-b", "main")
    sources = {"package/__init__.py": "", "package/sizes.py": SMALL, "main.py": MAIN}
    commit({**sources, ".gitignore": "*.csv\napp\nenv\n"})
    yield tmp_path / "the tree"
    assert not os.listdir(tmp_path / "tmp")


def against(command, *flags, code, revision="main", count=1):
    arguments = command, f"--against={revision}", f"--rounds={count}", "--json", "--no-html"
    ran = engine("bench", "run", *arguments, *flags)
    assert ran.code == code, ran.out + ran.err
    return json.loads(ran.out)


def state_of(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in files}


def test_regression_is_found_and_the_repository_is_untouched(tree, monkeypatch):
    write({"main.py": "stashed"})
    git("stash")
    write({"staged.txt": "", "package/sizes.py": LARGE})
    git("add", "staged.txt")
    os.utime("main.py")  # `git status` or `git diff` would now write the index
    monkeypatch.setenv("GIT_INDEX_FILE", str(tree / ".git/index"))  # as in a hook
    monkeypatch.setenv("GIT_DIR", str(tree / ".git"))
    before = state_of(tree)
    result = against(f"{PYTHON} main.py", "--judge=memory", count=2, code=1)
    assert state_of(tree) == before
    assert result["comparison"]["method"] == "duet"
    assert result["comparison"]["commit"] == git("rev-parse", "main").stdout.decode().strip()
    assert "A (main)" in result["findings"][0]
    assert "B (working tree)" in result["findings"][0]


def test_change_that_the_command_does_not_read_is_ok():
    commit({"unused.py": "", "release.sh": ""})
    write({"README": "new", "unused.py": "new", "release.sh": "new"})
    result = against(f"{PYTHON} main.py", "--judge=memory", count=2, code=0)
    assert result["findings"][2] == "Both sides have read equal files."


def test_each_side_is_built_once_and_runs_its_own_program(tmp_path):
    commit({"src/app.c": C_MAIN % "old"})
    git("tag", "-a", "v1", "-m", "v1")
    write({"src/app.c": C_MAIN % "new", "src/input.csv": "a"})
    os.chdir("src")
    build = f"cc -o app app.c; git describe >> {tmp_path}/builds"
    result = against("./app < input.csv", f"--build={build}", "--same-output", code=1)
    assert result["findings"][0].startswith("The outputs are not equal")
    assert (tmp_path / "builds").read_text() == "v1\nv1\n"
    assert "git does not track" in against("./app", code=2)["error"]
    os.utime("app", (0, 0))
    stale = against("./app", "--build=[ -e app ] || cc -o app app.c", code=2)["error"]
    assert "src/app is older than the change of src/app.c" in stale


def test_revision_gets_the_data_and_the_script_that_it_lacks(tmp_path):
    commit({"data/.keep": ""})
    script = (
        "import glob, main; print([open(name).read() for name in sorted(glob.glob('*/*.csv'))])"
    )
    write({"new.py": script, "data/a.csv": "a", "../beside/b.csv": "b", "out/old.csv": "c"})
    os.symlink(tmp_path / "beside", "link")
    command = f"{PYTHON} new.py; cat ../beside/b.csv; echo > out/log; ls data; [ -e flag.csv ]"
    write({"data/listed": "", "flag.csv": ""})
    assert "reads out/old.csv, which git does not track" in against(command, code=2)["error"]
    result = against(command, "--same-output", "--data=flag.csv", "--data=out", code=UNDECIDED)
    assert (result["outputs_equal"], result["comparison"]["method"]) == (True, "duet")
    assert any("read the working tree's data/a.csv, new.py" in one for one in result["findings"])


def test_data_at_an_absolute_path_is_shared_and_not_copied(tree):
    write({"data/a.csv": "a"})
    code = "import glob, main, sys; print(open(*glob.glob(sys.argv[1])).read())"
    os.symlink(tree, "../link")  # a path without a blank
    command = f"{PYTHON} -c '{code}' '{tree.parent}/link/data/*.csv'"
    result = against(command, "--same-output", code=UNDECIDED)
    assert result["outputs_equal"]
    assert not any("a.csv" in one for one in result["findings"])


def test_input_that_looks_like_code_is_data():
    write({"env/dump.sql": "select 1"})
    command = f"{PYTHON} main.py; cat env/dump.sql"
    assert "--data" in against(command, code=2)["error"]
    assert against(command, "--input=env/*.sql", "--same-output", code=UNDECIDED)["outputs_equal"]


CACHES = {
    "read": "cat result.csv || {work} > result.csv",
    "checked": "[ -e result.csv ] || {work} > result.csv",
    "rewritten": "grep a result.csv || {work}; echo a > result.csv",
    "outside": "cat ../result.csv || {work} > ../result.csv",
}


@pytest.mark.parametrize(
    ("kind", "is_filled"), [*((kind, False) for kind in CACHES), ("read", True), ("checked", True)]
)
def test_command_that_reuses_its_results_is_refused_until_they_are_deleted(kind, is_filled):
    commit({"run.sh": CACHES[kind].format(work=f"{PYTHON} main.py")})
    write({"package/sizes.py": LARGE, **({"result.csv": "a"} if is_filled else {})})
    error = against("sh run.sh", code=2)["error"]
    assert ("result.csv" in error, "delete " in error) == (True, True)
    flags = "--prepare=rm -f result.csv ../result.csv", "--judge=memory"
    assert against("sh run.sh", *flags, count=3, code=1)["comparison"]["verdict"] == "worse"


def test_outputs_locks_databases_and_declared_caches_may_stay():
    use = "import sqlite3; print(*sqlite3.connect('db.csv').execute('select * from t'))"
    commit({"use.py": use, "test_main.py": "def test(): import main"})
    with closing(sqlite3.connect("db.csv")) as database:
        database.executescript("create table t(a); insert into t values (1)")
    steps = [
        f"{PYTHON} use.py db.csv > out.csv; cat out.csv; echo >> log.csv; : <> lock.csv",
        "cat kept.csv || echo a > kept.csv",
        f"PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 {shlex.quote(sys.executable)} -m pytest test_main.py",
    ]
    assert against("; ".join(steps), "--data=kept.csv", code=UNDECIDED)["comparison"]


def test_packages_of_a_workspace_lead_to_each_side():
    commit({"packages/own/run.sh": "echo old", ".gitignore": "node_modules"})
    write({"packages/own/run.sh": "echo new", "node_modules/other/run.sh": ""})
    os.mkdir("node_modules/@scope")
    os.symlink("../../packages/own", "node_modules/@scope/own")
    command = "cd node_modules; sh other/run.sh; sh @scope/own/run.sh"
    assert not against(command, "--same-output", code=1)["outputs_equal"]


def test_preparation_may_change_its_own_side():
    result = against(f"{PYTHON} main.py", "--prepare=touch stamp; rm $(mktemp)", code=UNDECIDED)
    assert result["comparison"]["method"] == "duet"


def test_shallow_clone_with_a_submodule(tree, tmp_path):
    git("init", "-b", "main", "../library")
    write({"../library/value.py": "print('old')"})
    git("add", ".", cwd="../library")
    git("commit", "-m", "first", cwd="../library")
    git("submodule", "add", str(tmp_path / "library"))
    commit({})
    git("clone", "--depth=1", "--recurse-submodules", tree.as_uri(), "../clone")
    os.chdir("../clone")
    write({"library/value.py": "print('new')"})
    command, build = f"{PYTHON} library/value.py", "--build=git log"
    assert not against(command, build, "--same-output", revision="origin/main", code=1)[
        "outputs_equal"
    ]


def editable_install(tree):
    commit({"bench/run.py": MAIN})
    return f"PYTHONPATH='{tree}' {PYTHON} bench/run.py", "the same file, " + f"{tree}/package/"


def installed_copy(tree):
    commit({"bench/run.py": MAIN})
    place = "env/lib/site-packages/package"
    write({"env/pyvenv.cfg": "", f"{place}/__init__.py": "", f"{place}/sizes.py": SMALL})
    return f"PYTHONPATH=env/lib/site-packages {PYTHON} bench/run.py", f"{tree}/{place}"


def copy_elsewhere(tree):
    commit({"bench/run.py": MAIN})
    write({"../copy/package/sizes.py": SMALL})
    return f"PYTHONPATH=../copy {PYTHON} bench/run.py", "copy/package/sizes.py"


def absolute_path(tree):
    return f"{PYTHON} '{tree}/main.py'", "Both sides run the same file"


def installed_tool(tree):
    commit({"input.txt": "a"})
    return "wc input.txt", "none of the code is from main"


def new_script_alone(tree):
    write({"new.py": ""})
    return f"{PYTHON} new.py", "main has no new.py"


def debugger(tree):
    return f"{PYTHON} -c 'import ctypes, main; ctypes.CDLL(None).ptrace(0, 0, 0, 0)'", "traces"


def optional_build_product(tree):
    commit({"run.sh": "if [ -e app ]; then sh app; fi"})
    write({"app": "#!/bin/sh"})
    return "sh run.sh", "runs app, which git does not track"


def tool_of_an_older_version(tree):
    commit({"run.sh": f"{tree.parent}/tool"})
    write({"../tool": "#!/bin/sh"})
    os.chmod("../tool", 0o700)
    return "sh run.sh", "/tool, and neither runs the changed package/sizes.py"


@pytest.mark.parametrize(
    "set_up",
    [
        *(editable_install, installed_copy, copy_elsewhere, absolute_path),
        *(debugger, installed_tool, new_script_alone, optional_build_product),
        tool_of_an_older_version,
    ],
)
def test_sides_that_run_the_same_files_are_refused(set_up, tree):
    command, reason = set_up(tree)
    write({"package/sizes.py": LARGE})
    assert reason in against(command, "--method=turns", code=2)["error"]


def test_changed_source_of_no_program_that_ran_is_refused():
    commit({"src/app.c": C_MAIN % "old"})
    write({"src/app.c": C_MAIN % "new", "package/sizes.py": "size = 2"})
    command = f"{PYTHON} main.py"
    assert "built from the changed src/app.c" in against(command, code=2)["error"]
    assert against(command, "--data=src", code=UNDECIDED)["comparison"]


def test_new_settings_that_both_sides_would_get_are_refused():
    commit({"settings.toml": ""})
    command = f"{PYTHON} main.py; cat settings.toml"
    assert "HEAD^ has no settings.toml" in against(command, revision="HEAD^", code=2)["error"]


def test_changed_flags_of_a_kept_program_are_refused():
    commit({"app.c": C_MAIN % "a", "flags": "-O2"})
    write({"flags": "-O0"})
    subprocess.run(["cc", "-o", "app", "app.c"], check=True)
    os.utime("app", (0, 0))
    error = against("./app", "--build=[ -e app ] || cc $(cat flags) -o app app.c", code=2)["error"]
    assert "app is older than the change of flags" in error


def test_named_data_that_changed_code_may_make_is_refused():
    commit({"make.sh": "echo old > made.csv"})
    write({"make.sh": "echo new > made.csv", "made.csv": "new", "package/sizes.py": "size = 2"})
    command = f"{PYTHON} main.py; cat made.csv"
    assert "if the changed make.sh has a part" in against(command, code=2)["error"]
    assert not against(command, "--build=sh make.sh", "--same-output", code=1)["outputs_equal"]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("requirements/base.txt", "a==%s"),
        ("pyproject.toml", "project = {dependencies = ['a==%s'], version = 'old'}"),
        ("package.json", '{"dependencies": {"a": "%s"}, "version": "old"}'),
    ],
)
def test_changed_dependencies_need_libraries_for_each_side(name, text):
    library = "env/node_modules/a.js" if name == "package.json" else "env/site-packages/a.py"
    command = f"{PYTHON} main.py; cat {library} || cat ../{library}"
    commit({name: text % 1})
    write({name: text.replace("old", "new") % 1, f"../{library}": ""})
    assert against(command, code=UNDECIDED)["comparison"]
    write({name: text % 2})
    assert f"{name} has changed, but both sides use" in against(command, code=2)["error"]
    build = f"--build=install -D /dev/null {library}"
    assert against(command, build, code=UNDECIDED)["comparison"]


def test_server_that_may_run_the_change_is_refused():
    commit({"server.py": ""})
    with socket.create_server(("127.0.0.1", 0)) as server:
        code = f"import main, socket; socket.create_connection({server.getsockname()})"
        command = f'{PYTHON} -c "{code}"'
        write({"package/sizes.py": "size = 2"})
        assert against(command, code=UNDECIDED)["comparison"]["method"] == "turns"
        write({"server.py": "new"})
        assert "if it runs the changed server.py" in against(command, code=2)["error"]


def test_sides_that_write_to_different_file_systems_are_refused(tree):
    if filesystem(Path("/dev/shm")) == filesystem(tree):
        pytest.skip("needs two kinds of file system")
    command, flag = f"{PYTHON} main.py > ", "--scratch=/dev/shm"
    assert "writes out.csv to" in against(command + "out.csv", flag, code=2)["error"]
    assert against(command + "{dir}/out", flag, code=UNDECIDED)["comparison"]


def test_builds_that_install_into_one_place_are_refused(tmp_path):
    commit({"tool.sh": "true", "run.sh": f"sh {tmp_path}/tool"})
    error = against("sh run.sh", f"--build=install tool.sh {tmp_path}/tool", code=2)["error"]
    assert f"the same file, {tmp_path}/tool:" in error


@pytest.mark.parametrize(
    ("flags", "revision", "code", "text"),
    [
        ([], "missing", 3, "has no such revision"),
        ([], "--output=x", 3, "has no such revision"),
        (["--build=false"], "main", 70, "in the build of main"),
    ],
)
def test_failure_is_one_sentence(flags, revision, code, text):
    assert text in against("true", *flags, revision=revision, code=code)["error"]


def test_job_is_compared_with_its_revision_on_the_same_inputs(tree):
    commit({"jobs/job.py": JOB, "jobs/sizes.py": SMALL, "pages/a.txt": "one\n"})
    write({"jobs/sizes.py": LARGE, "pages/a.txt": "one\ntwo\n", "label.csv": "lines"})
    flags = "--against=main", "--judge=memory", "--rounds=2", "--json", "--no-html"
    flags += ("--data=label.csv",)
    before = state_of(tree)
    ran = engine("bench", "mr", f"{tree}/jobs/job.py", "pages/*.txt", *flags)
    result = json.loads(ran.out)
    assert (ran.code, result["outputs_equal"]) == (1, True), ran.err
    assert (result["comparison"]["verdict"], result["comparison"]["method"]) == ("worse", "duet")
    assert state_of(tree) == before
    built_in = engine("bench", "mr", "wordcount", "pages", *flags)
    assert "none of the code is from main" in json.loads(built_in.out)["error"]

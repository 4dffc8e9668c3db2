"""CI skips only the suites that a commit cannot affect, and the soak records its slices."""

import ast
import os
import re
import shutil
import sysconfig
import venv
from functools import cache
from pathlib import Path
from runpy import run_path

import pytest
from code_rules import ROOT, parsed_sources
from suites import PREFIXES, SHARED, SUBJECTS, SUITES, suite_of
from support import run

key_of = run_path(str(ROOT / ".ci/suite_runs.py"))["key_of"]


@cache
def sources():
    found = parsed_sources("engine", "cmd", "tests")
    return {source.path: source for source in found if source.path.endswith(".py")}


@cache
def modules():
    return {source.module: path for path, source in sources().items()}


@cache
def imported_by(path):
    """Return the files of the product that the import of a file runs directly."""
    names = set()
    for node in sources()[path].tree().body:
        if isinstance(node, ast.ImportFrom):
            names |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
        elif isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
    return {modules()[name] for name in names if name in modules()}


@cache
def seen_by(suite):
    seen = set()
    waiting = [one for one in sources() if "/test_" in one and suite_of(one[6:]) == suite]
    while waiting:
        seen.add(path := waiting.pop())
        waiting += imported_by(path) - seen
    return seen


def runs_after_a_change(suite, path):
    return key_of(suite, {path: "right"}) != key_of(suite, {path: "planted bug"})


def test_bug_in_each_package_runs_the_suites_that_import_it():
    """What only their child processes import is left to the guard, which is tested below."""
    seen = [(name, path) for name in SUITES for path in sorted(seen_by(name))]
    assert len({path.rpartition("/")[0] for _, path in seen if path.startswith("engine/")}) > 50
    assert not [(name, path) for name, path in seen if not runs_after_a_change(name, path)]


@pytest.mark.parametrize(
    ("path", "running", "skipped"),
    [
        ("engine/redis/gateway.py", "redis releases store-labs", "spark extras jobs labs"),
        ("engine/mapreduce/spark/cluster_job.py", "spark packaging", "jobs extras redis store"),
        (
            "engine/mapreduce/inputs/splits.py",
            "jobs extras spark",
            "store shards redis simulations",
        ),
        ("docs/jobs/csv.md", "extras packaging", "spark store redis simulations"),
        ("tests/kv/client_suite/test_locks.py", "clients", "store shards"),
        *((path, " ".join(SUITES), "") for path in ("engine/raft/node.py", "ext/io/accept.pyx")),
        *((path, " ".join(SUITES), "") for path in ("constraints.txt", "engine/new/thing.py")),
    ],
)
def test_change_runs_the_suites_of_its_subject(path, running, skipped):
    suites = {name for name in SUITES if runs_after_a_change(name, path)}
    assert set(running.split()) <= suites
    assert set(skipped.split()) <= SUITES.keys() - suites


def test_tables_name_only_what_exists():
    paths = [f"tests/{prefix}" for prefix in PREFIXES] + " ".join(SUBJECTS.values()).split()
    paths += SHARED
    paths = [path for path in paths if not path.startswith(("benchmarks/", "mkdocs"))]  # no sdist's
    assert not [path for path in paths if not any(ROOT.glob(f"{path}*"))]
    assert {name for suite in SUITES.values() for name in suite.subjects.split()} == set(SUBJECTS)


# --- whole runs, in a small project --------------------------------------------------------------

TABLES = """
SUBJECTS = {"a": "engine/a/", "b": "engine/b/ docs/"}
ALL = "a b"
SUITES = {QUICK: Suite("", "", ALL, 1, 0, False), "a": Suite("", "test_a", "a", 2, 0, False)}
SUITES["b"] = Suite("", "test_b", "b", timed_slices=1)
"""
MAKEFILE = """
test: test-quick
test-setup: ;
test-%:
\t@env/bin/python -S fake_pytest.py $* $(PYTEST_ARGS)
"""
FAKE_PYTEST = """
import os, subprocess, sys
suite, report = sys.argv[1], sys.argv[-1].partition("=")[2]
print("ran", suite, os.environ.get("ENGINE_DOSE", ""), *sys.argv[2:-1])
open(report, "w").write(f'<all><testcase classname="{suite}" name="x" time="61"/></all>')
sys.exit(subprocess.call([sys.executable, f"tests/test_{suite}.py"]))
"""


class Project:
    """A repository with our runner, two packages, and a suite for each that imports it in a child
    process."""

    def __init__(self, folder):
        self.root, self.cache = folder / "project", folder / "cache"
        shutil.copytree(ROOT / ".ci", self.root / ".ci", ignore=shutil.ignore_patterns("types"))
        venv.create(self.root / "env", symlinks=True)
        packages = sysconfig.get_path("purelib", vars={"base": self.root / "env"})
        Path(packages, "project.pth").write_text(f"{self.root}\n")
        suites = (ROOT / "tests/shared/suites.py").read_text()
        files = {
            "tests/shared/suites.py": suites.replace("\nPREFIXES =", f"{TABLES}\nPREFIXES ="),
            ".gitignore": "env\nbuild\n__pycache__\n",
            "Makefile": MAKEFILE,
            "fake_pytest.py": FAKE_PYTEST,
            "tests/test_quick.py": "",
            "docs/page.md": "",
        }
        for name in "ab":
            files[f"engine/{name}/code.py"] = "is_right = True"
            files[f"tests/test_{name}.py"] = f"import engine.{name}.code as c; assert c.is_right"
        self.git("init")
        self.first = self.commit(files)

    def git(self, *arguments):
        ran = run(["git", "-c", "user.name=test", "-c", "user.email=", *arguments], cwd=self.root)
        assert ran.code == 0, ran.err
        return ran.out.strip()

    def commit(self, files):
        for path, text in files.items():
            (self.root / path).parent.mkdir(parents=True, exist_ok=True)
            (self.root / path).write_text(text)
        self.git("add", "--all")
        self.git("commit", "--no-gpg-sign", "--message", "change")
        return self.git("rev-parse", "--short", "HEAD")

    def run(self, *arguments, **variables):
        """Return the exit code and the suites that ran; `out` has the output."""
        variables |= {"PATH": os.environ["PATH"], "XDG_CACHE_HOME": str(self.cache)}
        command = ["env/bin/python", ".ci/suite_runs.py", *arguments]
        ran = run(command, cwd=self.root, env=variables | {"PYTHONDONTWRITEBYTECODE": "1"})
        self.out = ran.out + ran.err
        return ran.code, " ".join(sorted(re.findall(r"^ran (\w+)", ran.out, re.MULTILINE)))


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    assert project.run("ci") == (0, "a b quick"), project.out
    return project


def test_planted_bug_runs_its_suite_until_that_passes(project):
    assert "1:01  a::x" in project.out
    assert re.search(r"\d:\d\d  a: passed, 1 tests\n", project.out)
    project.commit({"engine/a/code.py": "is_right = False"})
    assert project.run("ci") == project.run("ci") == (1, "a quick")
    assert f"b: skipped, passed at {project.first}" in project.out
    project.commit({"engine/a/code.py": "is_right = True"})
    assert project.run("ci") == (0, "quick")
    project.commit({"engine/shared.py": ""})
    assert project.run("ci") == (0, "a b quick")


def test_records_count_only_for_a_clean_tree_and_the_same_settings(project):
    assert project.run("ci", ENGINE_CI_ALL="1") == (0, "a b quick")
    assert project.run("ci", ENGINE_CFLAGS="-O0") == (0, "a b quick")
    project.commit({"engine/a/code.py": "is_right = False"})
    (project.root / "engine/a/code.py").write_text("is_right = True")
    assert project.run("ci") == (0, "a b quick")
    project.git("checkout", ".")
    assert project.run("ci") == (1, "a quick")


@pytest.mark.parametrize(
    ("code", "path"),
    [
        ("import importlib; importlib.import_module('engine.b.code')", "engine/b/code.py"),
        ("import os; open(os.path.abspath('docs/page.md'))", "docs/page.md"),
    ],
)
def test_suite_that_uses_an_unlisted_file_is_never_skipped(project, code, path):
    project.commit({"tests/test_a.py": code})
    assert project.run("ci") == project.run("ci") == (0, "a quick")
    assert f"uses {path}: list it" in project.out


def test_suite_without_tests_fails(project):
    project.commit({"fake_pytest.py": FAKE_PYTEST.replace("testcase", "nothing")})
    assert project.run("ci") == (1, "quick")


def test_soak_records_when_each_slice_was_green(project):
    assert project.run("status")[0] == 1
    assert project.run("soak", "next") == (0, "quick")
    assert project.run("soak", "next") == (0, "a")
    assert "ran a full --part 1/2" in project.out
    assert project.run("soak") == (0, "a a b b b quick")
    assert "ran b full -m real_timeouts --part 1/1" in project.out
    assert "ran b ci --stalls" in project.out
    assert len(set(re.findall(r"SEED=(\d+)", project.out))) == 6
    assert project.run("status")[0] == 0
    project.commit({"engine/a/code.py": "is_right = False"})
    assert project.run("soak", "a-1") == (1, "a")
    assert project.run("status")[0] == 1
    assert re.search(rf"a-1 .* at {project.first}, in \S+ changed since\n", project.out)
    assert re.search(rf"b-stalls .* at {project.first}, in \S+\n", project.out)
    assert project.run("soak", "c")[0] == 1

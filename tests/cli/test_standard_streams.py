"""Closed standard streams, and `-` as a path: messages never become data, nor `-` a file."""

from __future__ import annotations

import json
import os
import shlex
import sys
from argparse import Action, ArgumentParser
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest
from kv.running_cluster import cluster
from support import CommandResult, run

from engine.errors import UsageError
from engine.kv.client.store import Store
from engine_cmd import main as program
from engine_cmd.command_tree import CommandTree
from engine_cmd.flags import PATH_METAVARS

pytestmark = pytest.mark.processes
Capture = pytest.CaptureFixture[str]
EXPORTED = [{"key": "a", "value": "1"}]
JOB = """
import os, sys
early = open("early", "w") if os.environ.pop("EARLY", "") else None
from engine.mapreduce import Job, main
from engine.runtime.stderr_log import log_line

class Noisy(Job):
    def map(self, document, line):
        print("noise")
        print("noise", file=sys.stderr)
        if not os.path.exists("early"):
            os.system("echo noise && echo noise >&2 && touch child-has-streams")
        yield line, 1

    def reduce(self, key, values):
        yield key, sum(values)

if __name__ == "__main__":
    with open("late", "w"):
        log_line("noise")
        raise SystemExit(main(Noisy))
"""


@pytest.fixture(scope="module")
def store_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with cluster(tmp_path_factory.mktemp("s"), "--replicas", "1") as made:
        with Store(made.dir) as store:
            store.put("a", "1")
        yield made.dir


@pytest.fixture(autouse=True)
def surroundings(store_folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ENGINE_CLUSTER", store_folder)
    monkeypatch.chdir(tmp_path)
    Path("in.txt").write_text("a\n")


def shell(line: str) -> CommandResult:
    python = f'python() {{ {shlex.quote(sys.executable)} "$@"; }}'
    return run(["bash", "-c", f'{python}; engine() {{ python -m engine "$@"; }}; {line}'])


# --- closed streams ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "line", ["2>&-", "<&- 2>&-", "/dev/stdout", "/dev/fd/1 > file; cat file", "- --json"]
)
def test_export_has_only_keys(line: str) -> None:
    ran = shell(f"engine kv export {line}")
    assert (ran.code, list(map(json.loads, ran.out.splitlines()))) == (0, EXPORTED)


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("kv get missing 2>&-", 3),
        ("kv gte 2>&-", 2),
        ("kv get a >&-", 0),
        ("kv export >&- 2>&-", 0),
    ],
)
def test_closed_stream_discards_its_output(line: str, code: int) -> None:
    assert shell(f"engine {line}") == (code, "", "")


@pytest.mark.parametrize("start", ["engine mr run job.py", "python job.py"])
def test_job_runs_without_any_stream(start: str) -> None:
    Path("job.py").write_text(JOB)
    line = f"{start} in.txt --out out --reducers 1 --workers 2 --progress --json <&- >&- 2>&-"
    assert shell(line).code == 0
    assert Path("out/mr-out-0").read_text() == "a 1\n"
    assert Path("child-has-streams").exists()
    assert not [path for path in Path().glob("**/*") if is_noisy(path)]


def is_noisy(path: Path) -> bool:
    return path.is_file() and not path.name.startswith("job.") and b"noise" in path.read_bytes()


def test_file_with_the_descriptor_of_stderr_gets_no_message() -> None:
    Path("job.py").write_text(JOB)
    ran = shell("EARLY=1 python job.py in.txt --out out --workers 2 --progress 2>&-")
    assert (ran.code, ran.out.count("noise"), ran.out.count("\n")) == (0, 1, 2)
    assert Path("early").read_text() == Path("late").read_text() == ""


@pytest.mark.parametrize(
    "line",
    [
        "kv put a - <&-",
        "kv put a - 0> /dev/null",
        "kv put a --file /dev/stdin <&-",
        "kv import - <&-",
        "kv txn - <&-",
        "pb put a - <&-",
        "raft submit - <&-",
        "verify - --model register <&-",
        "keys user add ada --role read --dir . --password - <&-",
        "mr run wordcount - --out out <&-",
        "mr run wordcount - --out out 0> /dev/null",
    ],
)
def test_closed_stdin_is_an_error(line: str) -> None:
    ran = shell(f"engine {line}")
    assert (ran.code, ran.out, ran.err.count("\n")) == (2, "", 1), ran.err
    assert "standard input" in ran.err.lower() or "/dev/stdin" in ran.err


def test_command_under_a_lock_cannot_read_a_closed_stdin() -> None:
    assert shell("engine kv lock name -- cat <&-").code == 1


# --- `-` as a path -------------------------------------------------------------------------------

OUTPUT_NAMES = {"out", "output", "report", "html", "trace", "dir", "to", "scratch", "file", "token"}
STREAMS = {
    ("bench compare", "before"), ("bench compare", "after"), ("count", "out"),
    ("kv export", "file"), ("kv get", "output"), ("kv import", "file"), ("kv txn", "file"),
}  # fmt: skip
"""The paths that may be a standard stream."""


def words_for(action: Action, value: str) -> list[str]:
    return action.option_strings[:1] + ([] if action.nargs == 0 else [value])


def test_every_path_takes_a_stream_or_refuses_it() -> None:
    tree = CommandTree(program.VERBS, program.dispatch)
    accepted, refused = set(), set()
    for command in tree.commands():
        if command[0] == "sim" or isinstance(tree.describe(command[:-1]), ArgumentParser):
            continue
        if not isinstance(parser := tree.describe(command), ArgumentParser):
            continue
        paths = [action for action in parser._actions if action.metavar in PATH_METAVARS]
        assert not {action.dest for action in {*parser._actions} - {*paths}} & OUTPUT_NAMES
        for path in paths:
            words = []
            required = [group._group_actions[0] for group in parser._mutually_exclusive_groups]
            for action in parser._actions:
                if action is path:
                    words += words_for(action, "-")
                elif action.required or action in required:
                    words += words_for(action, next(iter(action.choices or "1")))
            try:
                parser.parse_args(words)
            except UsageError as error:
                refused.add(str(error).partition(" (see")[0].rpartition(": ")[2])
            else:
                accepted.add((" ".join(command), path.dest))
    assert accepted == STREAMS
    assert refused == {"give a path, such as ./- for the name -", "`engine keys new` creates one"}


@pytest.mark.parametrize(
    ("flag", "path"),
    [("--report", "-"), *product(("--out", "--scratch"), ("-", "/proc/self/fd/1"))],
)
def test_job_refuses_stdout_as_a_path(capsys: Capture, flag: str, path: str) -> None:
    assert program.run(["mr", "run", "wordcount", "in.txt", "--top", "1", flag, path]) == 2
    assert f"{flag} {path} cannot be a standard stream" in capsys.readouterr().err
    assert os.listdir() == ["in.txt"]


def test_picture_of_a_violation_can_be_piped() -> None:
    read = '"client": 1, "op": "read", "key": "k", "args": [], "call": 1, "return": 2'
    Path("h.jsonl").write_text(f'{{{read}, "result": "x", "outcome": "ok"}}\n')
    _, out, _ = shell("engine verify h.jsonl --model register --html /dev/stdout | cat")
    assert "</html>" in out


def test_value_is_written_to_stdout_or_to_a_file_of_that_name(capsys: Capture) -> None:
    assert program.run(["kv", "get", "a", "--output", "-"]) == 0
    assert (capsys.readouterr().out, os.listdir()) == ("1", ["in.txt"])
    assert program.run(["kv", "get", "a", "--output", "-", "--json"]) == 2
    assert program.run(["kv", "get", "a", "--output", "./-"]) == 0
    assert Path("-").read_text() == "1"

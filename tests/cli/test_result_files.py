"""The one rule for the files that commands write, tried with every flag that names such a file.

No test names a path in /dev itself, which a faulty command could replace if it runs as root.
"""

from __future__ import annotations

import os
import shlex
import signal
import stat
import subprocess
import sys
from argparse import SUPPRESS, ArgumentParser
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from kv.running_cluster import cluster
from support import CommandResult, eventually, run

from engine.kv.client.store import Store
from engine.testing.fault_report import EvidenceFolder
from engine.verify.history import Operation, history_lines
from engine_cmd import main as program
from engine_cmd.command_tree import CommandTree, with_modes

pytestmark = pytest.mark.processes
JOB = """
import os, shutil
import helper
from engine.mapreduce import Job, Pipeline

class Lines(Job):
    options = {"table": "", "remove": ""}
    shipped_files = ["shipped.txt"]

    def map(self, document, line):
        if self.settings["remove"]:
            shutil.rmtree(self.settings["remove"][1:])
            open(self.settings["remove"][1:], "w").close()
        yield line, 1

class Again(Job):
    def map(self, line, one):
        yield line, one

class Both(Pipeline):
    steps = [Lines, Again]
"""
MODEL = """
import helper
from engine.replicated import command

class Counter:
    @command
    def add(self):
        return 1
"""
FILES = {
    "in.txt": "a b\n",
    "texts/a.txt": "a b\n",
    "data/state": "old\n",
    "job.py": JOB,
    "model.py": MODEL,
    "helper.py": "LIMIT = 1\n",
    "shipped.txt": "shipped\n",
    "stop.txt": "the\n",
    "save.sh": "echo new > data/next; mv data/next data/state\n",
    "bad.jsonl": "".join(history_lines([Operation(1, "read", "k", (), 0, 1, "never written")])),
    "good.jsonl": "".join(history_lines([Operation(1, "read", "k", (), 0, 1, None)])),
}


class Writer(NamedTuple):
    line: str
    """Command line; FILE stands for the path and further flags."""
    inputs: str
    head: bytes
    """Bytes that the file has."""
    mistakes: tuple[tuple[str, str], ...] = ()
    """For a page: replacements in `line` after which it must be gone."""
    code: int = 0
    is_private: bool = False
    knows_its_kind: bool = True
    is_slow: bool = False


REPORT = Writer(
    "mr run job.py:Lines in.txt texts --out $(mktemp -d -p .) --set table=stop.txt --report FILE",
    "in.txt texts/a.txt job.py helper.py shipped.txt stop.txt",
    b'"engine mr"',
    (("in.txt", "absent.txt"), (":Lines", ":Lnies"), ("table=", "tabel=")),
    is_private=True,
)
BENCH = "--workers 1 --rounds 1 --html FILE"
STORE = "$ENGINE_CLUSTER/cluster.json $ENGINE_CLUSTER/1/member"
WRITERS = {
    "count --out": Writer(
        "count in.txt texts --stop-words stop.txt --format csv --out FILE",
        "in.txt texts/a.txt stop.txt",
        b'"word","count"',
        knows_its_kind=False,
    ),
    "count --html": Writer(
        "count in.txt --against texts --stop-words stop.txt --html FILE",
        "in.txt texts/a.txt stop.txt",
        b'"engine count"',
        (("in.txt", "absent.txt"), ("stop.txt", "absent.txt"), ("count", "count --by document")),
    ),
    "mr run --report": REPORT,
    "mr sequential --report": REPORT._replace(line=REPORT.line.replace("run", "sequential")),
    "mr coordinator --report": REPORT._replace(
        line=REPORT.line.replace("run", "coordinator --listen 'ipc://*' --workers 1"), is_slow=True
    ),
    "verify --html": Writer(
        "verify bad.jsonl --model register --html FILE",
        "bad.jsonl",
        b"<title>Not linearizable",
        (("bad", "good"), ("bad", "absent"), ("register", "model.py:Absent")),
        code=1,
        is_private=True,
    ),
    "crash --html": Writer(
        "crash --dir data --only kill --check 'cat in.txt data/state' --html FILE -- sh save.sh",
        "data/state save.sh in.txt",
        b'"engine crash"',
        (("-- sh", "-- absent"), ("--dir data", "--dir absent")),
        is_private=True,
        is_slow=True,
    ),
    "bench run --html": Writer(
        "bench run 'wc<in.txt' --input texts --rounds 1 --html FILE",
        "in.txt texts/a.txt",
        b'"engine bench"',
        (("wc<", "false<"), ("texts", "absent")),
    ),
    "bench count --html": Writer(
        f"bench count in.txt --against texts --stop-words stop.txt {BENCH}",
        "in.txt texts/a.txt stop.txt",
        b'"engine bench"',
        (("in.txt", "absent.txt"),),
        is_slow=True,
    ),
    "bench mr --html": Writer(
        f"bench mr job.py:Lines texts --set table=stop.txt {BENCH}",
        "texts/a.txt job.py helper.py stop.txt",
        b'"engine bench"',
        ((":Lines", ":Lnies"),),
        is_slow=True,
    ),
    "bench kv --html": Writer(
        "bench kv --cluster $ENGINE_CLUSTER --mix C --clients 1 --records 1 --rounds 1 "
        "--seconds 0.01 --html FILE",
        STORE,
        b'"engine bench"',
        (("$ENGINE_CLUSTER", "absent"),),
        is_slow=True,
    ),
    "kv get --output": Writer("kv get a --output FILE", STORE, b"value", knows_its_kind=False),
    "kv export file": Writer("kv export FILE", STORE, b'{"key": "a"', is_private=True),
    "kv backup file": Writer(
        "kv backup FILE", STORE, b"ENSNAPSH", is_private=True, knows_its_kind=False
    ),
}
ONLY_REFUSED = {
    "shards backup file": Writer("shards backup FILE", STORE, b""),
    "raft serve --trace": Writer("raft serve --dir data --trace FILE", "data/state", b""),
}
"""Writers that cannot finish here: one needs a sharded store, and the other never ends."""
ALL = WRITERS | ONLY_REFUSED


@pytest.fixture(scope="module")
def store_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with cluster(tmp_path_factory.mktemp("s"), "--replicas", "1") as made:
        with Store(made.dir) as store:
            store.put("a", "value")
        yield made.dir


@pytest.fixture(autouse=True)
def surroundings(store_folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ENGINE_CLUSTER", store_folder)
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


def script(line: str) -> list[str]:
    engine = f'engine() {{ {shlex.quote(sys.executable)} -m engine "$@"; }}'
    return ["bash", "-c", f"umask 022; {engine}; {line}"]


def shell(line: str) -> CommandResult:
    return run(script(line))


def write(writer: Writer, words: str, after: str = "") -> CommandResult:
    return shell(f"engine {writer.line.replace('FILE', words)} {after}")


def check_written(writer: Writer, words: str, path: str = "result", after: str = "") -> None:
    ran = write(writer, words, after)
    assert ran.code == writer.code, ran.err
    assert writer.head in Path(path).read_bytes()


def check_refused(ran: CommandResult, code: int, text: str) -> None:
    assert (ran.code, ran.out, ran.err.count("\n")) == (code, "", 1), ran.err
    assert text in ran.err


def mode_of(path: str) -> int:
    return stat.S_IMODE(os.stat(path).st_mode)


def needs_tools(name: str) -> None:
    if name.startswith("crash") and sys.platform != "linux":
        pytest.skip("needs Linux")


# --- no flag escapes -----------------------------------------------------------------------------

NO_PATHS = """
    None K NAME MB N PATTERN RULE REGEX CODE LANGUAGE GROUP NAME=VALUE CHAR TEXT A,B,… WHERE R S
    PORT ENDPOINT X Q B PID SIZE SECONDS [HOST:]PORT HOST[:PORT] N|controller ADDRESS=WAY ID
    HOST[:PORT],… MEMBER=ENDPOINT,… 127.0.0.1:PORT N=CLUSTER KEY START END VALUE REVISION P FORMAT
    SECONDS|ID SHARD NUMBER METHOD ARGUMENT COMMAND MEMBER=ENDPOINT MEMBER ROLE WHO - NAME=A,B,…
    PERCENT URL LIST MS KIND,… SWITCH FUNCTION KINDS BUG M ENDPOINT,… I
"""
ONLY_READ = "INPUT APP CLASS STORE CERT KEYFILE CA PUBLIC HISTORY PATH|URL APP|REVISION OTHER"
FOLDERS = "DIR OUT KEYS"
"""Metavars of folders, in which engine chooses the names of the files."""
READ_FLAGS = "--stop-words --lemmas --token --file --plan --input --data --may-repeat"
READ_ARGUMENTS = {
    "kv restore file", "kv import file", "kv txn file", "shards restore file", "verify --trace",
    "bench compare before", "bench compare after", "chaos file", "bench count --out",
}  # fmt: skip
"""`--token` creates only a missing file, and `bench count --out` only chooses a format."""


def test_every_flag_that_names_a_file_to_write_is_tried() -> None:
    tree, found = CommandTree(program.VERBS, program.dispatch), set()
    for command in tree.commands():
        if isinstance(tree.describe(command[:-1]), ArgumentParser):
            continue
        if not isinstance(described := tree.describe(command), ArgumentParser):
            continue
        for action in (one for parser in with_modes(described) for one in parser._actions):
            flag = next(iter(action.option_strings), action.dest)
            is_known = str(action.metavar) in f"{NO_PATHS} {ONLY_READ} {FOLDERS}".split()
            takes_anything = action.nargs != 0 and not action.choices and not action.type
            if action.help != SUPPRESS and takes_anything and action.metavar is None:
                is_known = flag == "--size"
            if not is_known and flag not in READ_FLAGS.split():
                found.add(f"{' '.join(command)} {flag}")
    assert found - READ_ARGUMENTS == set(ALL), "use ResultFile, and add the flag to WRITERS"


# --- the rule ------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ALL)
def test_input_is_never_replaced(name: str) -> None:
    paths = os.path.expandvars(ALL[name].inputs).split()
    before = [Path(path).read_bytes() for path in paths]
    os.symlink(paths[0], "soft")
    os.link(paths[-1], "hard")
    for path in (*paths, "soft", "hard"):
        check_refused(write(ALL[name], f"{path} --force"), 2, "input")
    assert [Path(path).read_bytes() for path in paths] == before


@pytest.mark.parametrize(
    "line",
    [
        "verify - --model register --html bad.jsonl --force < bad.jsonl",
        "verify bad.jsonl --model register --html /dev/fd/3 3>> bad.jsonl",
        "verify bad.jsonl --model model.py:Counter --html helper.py --force",
        "count - --format csv --out in.txt --force < in.txt",
        "count 'texts/*' --format csv --out in.txt --force",
        "count file://$PWD/texts --html texts/../texts/page.html",
        "mr run job.py:Both - --top 1 --report shipped.txt --force < in.txt",
        "mr run stream in.txt --top 1 --set 'map=sh save.sh' --report save.sh --force",
        "mr run job.py:Lines in.txt --top 1 --set table=data --report data/state --force",
        "mr run wordcount . --out out --status",
        "mr run wordcount texts --out out --report texts/below/../report.json",
        "bench run 'cat {n}.txt' --parameter n=in,stop --html stop.txt --force",
    ],
)
def test_input_is_found_by_any_way_to_it(line: str) -> None:
    os.symlink("../in.txt", "texts/link")
    check_refused(shell(f"engine {line}"), 2, "input")
    assert {name: Path(name).read_text() for name in FILES} == FILES


def test_report_may_lie_in_an_input_folder_that_leaves_it_out() -> None:
    line = "engine mr run wordcount . --include in.txt --out out --status --force"
    assert shell(f"{line} && {line}").code == 0


@pytest.mark.parametrize(
    "words",
    ["job.py:Both out", "wordcount - < out/mr-out-0", "wordcount in.txt --stop-words out/mr-out-0"],
)
def test_output_of_a_job_does_not_replace_its_input(words: str) -> None:
    assert shell("engine mr run wordcount in.txt --out out --reducers 1").code == 0
    check_refused(shell(f"engine mr run {words} --out out --force"), 2, "input")
    assert Path("out/mr-out-0").read_text() == "a 1\nb 1\n"


@pytest.mark.parametrize("name", ALL)
def test_other_file_needs_force(name: str) -> None:
    Path("result").write_text('{"key": "mine", "notes": "<!DOCTYPE html>"}\n')
    check_refused(write(ALL[name], "result"), 6, "or replace it with --force")
    assert "mine" in Path("result").read_text()
    if name in WRITERS:
        needs_tools(name)
        check_written(ALL[name], "result --force")
        assert mode_of("result") == (0o600 if ALL[name].is_private else 0o644)


@pytest.mark.parametrize("name", [name for name, one in WRITERS.items() if not one.is_slow])
def test_empty_file_and_earlier_result_need_no_force(name: str) -> None:
    writer = WRITERS[name]
    Path("empty").touch(0o600)
    os.symlink("empty", "result")
    check_written(writer, "result")
    assert (os.path.islink("result"), mode_of("empty")) == (True, 0o600)
    if writer.knows_its_kind:
        check_written(writer, "result")
    else:
        check_refused(write(writer, "result"), 6, "result exists")


@pytest.mark.parametrize("flags", ["", "--format redis", "--prefix none"])
def test_export_replaces_every_form_of_export(flags: str) -> None:
    for name in ("keys", "keys.gz"):
        assert shell(f"engine kv export {name} {flags} && engine kv export {name}").code == 0
    check_refused(shell("gzip in.txt; engine kv export in.txt.gz"), 6, "is not an export")


@pytest.mark.parametrize("name", [name for name, one in WRITERS.items() if not one.is_slow])
def test_pipes_and_descriptors_are_written_to(name: str) -> None:
    writer = WRITERS[name]
    os.mkfifo("pipe")
    line = f"cat pipe > result & engine {writer.line.replace('FILE', 'pipe')}; code=$?"
    ran = shell(f"{line}; [ $code = {writer.code} -a -p pipe ] || kill $!; wait; exit $code")
    assert (ran.code, Path("pipe").is_fifo()) == (writer.code, True), ran.err
    assert writer.head in Path("result").read_bytes()
    Path("log").write_text("earlier\n")
    check_written(writer, "/dev/fd/1", "log", ">> log")
    assert Path("log").read_bytes().startswith(b"earlier\n")


def test_backup_on_stdout_has_nothing_else() -> None:
    line = "engine kv backup /dev/fd/1 | cat > piped; engine kv backup named; cmp piped named"
    assert shell(line).code == 0


def test_device_stays_after_a_success_and_a_failure() -> None:
    try:
        os.mknod("null", stat.S_IFCHR | 0o666, os.stat(os.devnull).st_rdev)
        open("null", "wb").close()
    except PermissionError:
        pytest.skip("needs the right to make a device")
    assert shell("engine count in.txt --out null --html null < null").code == 0
    assert shell("engine count absent --out null --html null --force").code == 3
    assert stat.S_ISCHR(os.stat("null").st_mode)
    assert mode_of("null") != 0o600


@pytest.mark.parametrize("name", [name for name, one in WRITERS.items() if one.mistakes])
def test_no_page_outlives_its_verdict(name: str) -> None:
    needs_tools(name)
    writer = WRITERS[name]
    check_written(writer, "result")
    page = Path("result").read_bytes()
    for old, new in writer.mistakes:
        Path("result").write_bytes(page)
        ran = write(writer._replace(line=writer.line.replace(old, new, 1)), "result")
        assert ran.code != writer.code
        assert not Path("result").exists(), new


def test_killed_run_leaves_no_earlier_page() -> None:
    line = "engine mr run wordcount - --out out --force --report result"
    assert shell(f"{line} < in.txt").code == 0
    command = [sys.executable, "-m", *line.split()]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as job:
        try:
            eventually(lambda: Path("out/.job/inputs").exists(), description="the job's start")
        finally:
            job.send_signal(signal.SIGKILL)
    assert not Path("result").exists()


def test_count_keeps_its_page_only_with_its_table() -> None:
    line = "engine count in.txt --out table.csv --html result"
    assert shell(line).code == 0
    page = Path("result").read_bytes()
    assert (shell(line).code, Path("result").read_bytes()) == (6, page)
    assert shell(f"{line} --resume --top 1").code == 6
    assert Path("result").read_bytes() == page
    assert shell(f"{line.replace('table.csv', '/dev/fd/3')} 3< stop.txt").code == 1
    assert not Path("result").exists()


def test_page_that_cannot_be_written_is_an_error() -> None:
    os.mkdir("pages")
    job = "mr run job.py:Lines in.txt --out out --set remove=-pages --report pages/r.html"
    ran = shell(f"engine {job}")
    check_refused(ran, 1, "The job has finished, but its report pages/r.html cannot be written")
    ran = shell("mkdir p; engine bench run 'rm -r p; touch p' --rounds 1 --html p/b.html")
    assert (ran.code, "p/b.html cannot be written" in ran.err, bool(ran.out)) == (70, True, True)


def test_forced_trace_replaces_another_file_and_is_continued() -> None:
    serve = [sys.executable, "-m", "engine", "raft", "serve", "--dir", "m", "--trace", "in.txt"]
    assert shell("engine raft init m").code == 0
    for lives, flags in enumerate((["--force"], []), 1):
        with subprocess.Popen([*serve, "--json", *flags], stdout=subprocess.PIPE) as member:
            assert member.stdout is not None
            member.stdout.readline()
            member.terminate()
        text = Path("in.txt").read_text()
        assert (text[:6], text.count('"event":"end"')) == ('{"at":', lives)
    assert mode_of("in.txt") == 0o600


def test_generated_text_replaces_no_other_file() -> None:
    line = "engine data generate --out texts --size"
    Path("texts/natural-1.txt").write_text("mine")
    check_refused(shell(f"{line} 10K"), 6, "natural-1.txt exists")
    assert Path("texts/natural-1.txt").read_text() == "mine"
    assert shell(f"{line} 10K --force && {line} 20K").code == 0


def test_named_folder_for_evidence_is_private() -> None:
    umask = os.umask(0o022)
    try:
        EvidenceFolder("evidence", "chaos")
    finally:
        os.umask(umask)
    assert mode_of("evidence") == 0o700


def test_printed_output_of_a_replayed_state_is_private() -> None:
    needs_tools("crash")
    shell("engine crash --dir data --check true --replay 2 -- sh -c 'cat in.txt; sh save.sh'")
    assert mode_of("crash-2.stdout") == 0o600


def test_work_of_a_count_is_private() -> None:
    command = script("engine count - --out table.csv")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as count:
        eventually(Path(".table.csv.engine-count").exists, description="the count's folder")
        mode = mode_of(".table.csv.engine-count")
        count.communicate(b"a\n")
    assert mode == 0o700

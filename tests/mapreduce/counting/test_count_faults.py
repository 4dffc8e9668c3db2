"""`engine count` is killed, interrupted, and loses the reader of its output."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from mapreduce.corpora import KILL_BEFORE_THE_TABLE
from support import WATCHDOG, engine, engine_command, status_after

pytestmark = [pytest.mark.processes, pytest.mark.new_interpreters]

STRIKES = """
import contextlib, io, itertools, json, os, signal, sys
from engine_cmd.main import main

CHANGES = ("os.rename", "os.remove", "os.rmdir", "os.mkdir")

def run(*flags, at=-1):
    '''Run the command in a child, which gets the signal before a change of the file system.'''
    if not (child := os.fork()):
        changes = itertools.count()
        def strike(event, _):
            if event in CHANGES and next(changes) == at:
                os.kill(os.getpid(), int(sys.argv[1]))
        sys.addaudithook(strike)
        with open("../printed", "w") as file, contextlib.redirect_stdout(file):
            code = main([*sys.argv[2:], "--json", *flags])
        os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

def state():
    with open("../printed") as file, open("f.csv") as table:
        return table.read(), json.loads(file.read() or "{}").get("words"), sorted(os.listdir())

with contextlib.redirect_stdout(io.StringIO()):
    main(sys.argv[2:])
states = []
for at in itertools.count():
    with open("f.csv", "w") as file:
        file.write("old")
    code = run("--force", at=at)
    states.append([code, state(), code == -9 and run("--resume"), state()])
    if not code:
        break
print(json.dumps(states))
"""


@pytest.fixture
def texts(monkeypatch):
    for name, text in (("a.txt", "b a b c"), ("b.txt", "c c d")):
        Path(name).write_text(text)
    os.mkdir("out")
    monkeypatch.chdir("out")


def strike_everywhere(number):
    command = ("count", "../a.txt", "--against", "../b.txt", "--out", "f.csv", "--reducers", 2)
    ran = engine(int(number), *command, code=STRIKES)
    assert ran.code == 0, ran.err
    *struck, (_, clean, _, _) = json.loads(ran.out)
    assert len(struck) > 30
    assert clean[0].startswith('"word","count","other_count"')
    assert clean[1:] == [4, ["f.csv"]]
    return struck, clean


def test_kill_at_any_point_and_resume_give_the_same_bytes(texts):
    struck, clean = strike_everywhere(signal.SIGKILL)
    for at, (code, (table, _, _), resumed, state) in enumerate(struck):
        assert code == -signal.SIGKILL
        assert table in ("old", clean[0])
        if resumed and at < 4:  # before --force was recorded, the old file is not replaced
            assert (resumed, state) == (6, ["old", None, ["f.csv"]])
        else:
            assert (resumed, state) == (0, clean), at


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_at_any_point_leaves_only_a_whole_table(texts, number):
    struck, clean = strike_everywhere(number)
    for at, (code, (table, _, names), _, _) in enumerate(struck):
        assert code == 128 + number, at
        assert table in ("old", clean[0])
        assert names == ["f.csv"], at


def test_killed_count_is_kept_until_it_is_resumed_with_its_summary(texts):
    Path("../a.txt").write_bytes(b"caf\xe9 au lait")
    command = ("count", "../a.txt", "--out", "f.csv", "--json", "--replace-invalid")
    assert engine(*command, code=KILL_BEFORE_THE_TABLE).code == -signal.SIGKILL
    assert "finish it with --resume" in engine(*command).out
    for other in (["--lower"], ["--encoding", "latin-1"]):
        assert engine(*command, "--resume", *other).code == 6
    resumed, clean = (json.loads(engine(*command, flag).out) for flag in ("--resume", "--force"))
    assert resumed["warnings"] == clean["warnings"] != []
    assert resumed["notes"]["documents"] == clean["notes"]["documents"]
    assert os.listdir() == ["f.csv"]


def test_resume_refuses_the_counts_of_an_input_that_has_changed(texts):
    command = ("count", "../a.txt", "--out", "f.csv")
    engine(*command, code=KILL_BEFORE_THE_TABLE)
    Path("../a.txt").write_text("w x y z")  # the same size
    assert engine(*command, "--resume").code == 6
    assert engine(*command, "--force").code == 0


@pytest.mark.parametrize("end", [signal.SIGPIPE, signal.SIGINT])
@pytest.mark.parametrize("flags", [("--out", "-"), ("--top", "all")])
def test_end_while_printing_leaves_nothing(texts, monkeypatch, flags, end):
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")  # then a write to stdout can be incomplete
    Path("../a.txt").write_text(" ".join(f"w{number}" for number in range(40_000)))
    command = engine_command("count", "../a.txt", "--scratch", ".", *flags)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout.read(1)
        assert os.listdir()
        if end == signal.SIGINT:
            process.send_signal(end)
            process.stdout.read()
        process.stdout.close()
        assert (process.wait(WATCHDOG), process.stderr.read()) == (status_after(end), b"")
    assert os.listdir() == []


FULL_DISK = """
import errno, os, sys
from engine.mapreduce.counting.table_file import EagerFile
from engine_cmd.main import main
def write(file, data, original=EagerFile.write):
    if len(data) > 100_000:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return original(file, data)
EagerFile.write = write
os.sendfile = lambda *_: write(None, bytes(200_000))
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.parametrize(("words", "flags"), [(20_000, ()), (150_000, ("--resume",))])
def test_full_disk_publishes_no_table_and_keeps_the_counts(texts, words, flags):
    Path("../a.txt").write_text(" ".join(f"w{number}" for number in range(words)))
    command, work = ("count", "../a.txt", "--out", "f.csv"), Path(".f.csv.engine-count").resolve()
    advice = f"correct that, and --resume uses the counts in {work}"
    ran = engine(*command, code=FULL_DISK)
    assert ran == (1, "", f"engine: f.csv: No space left on device; {advice}.\n")
    assert os.listdir() == [work.name]
    assert sorted(os.listdir(work)) == ["failed", "job-0", "job-0.json", "lock"]
    assert engine(*command, *flags).code == 0
    assert len(Path("f.csv").read_text().splitlines()) == 1 + words
    assert os.listdir() == ["f.csv"]

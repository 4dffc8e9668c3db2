"""Commands on a terminal of 80 columns: hostile names stay text, and suggestions can be pasted."""

from __future__ import annotations

import io
import json
import os
import re
import shlex
import subprocess
import tarfile
import unicodedata
from pathlib import Path

import pytest
from support import engine, engine_command, run, run_on_terminal

from engine.line_wrapping import display_width, truncate, wrap
from engine.runtime.stderr_log import log_warning
from engine.terminal import command_line, print_lines, printable
from engine_cmd import layout
from engine_cmd import main as program
from engine_cmd.command_tree import CommandTree

HOSTILE = "x\x1b]0;t\x07\x9b\u202e\r"
ESCAPED = r"x\x1b]0;t\x07\x9b\u202e\r"
WORDS = ["", "a b", "it's", '"', "a;echo b", "$HOME", "`id`", "*", "~", "=ls", "#", "a\\", "!!"]
INVISIBLE = [HOSTILE, "a\n", "\t1", "\udcff", "'\x01\\!"]
JOB = f"""
from engine.mapreduce import Job

class Names(Job):
    def map(self, name, line):
        if line.startswith("fail"):
            raise ValueError({HOSTILE!r})
        self.increment({HOSTILE!r})
        yield {HOSTILE[:-1]!r}, 1

    def reduce(self, key, values):
        yield key, sum(values)
"""


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "80")
    Path("text").write_text("to be or not to be\n" * 100)


def on_terminal(*arguments: str, code: int | None = 0) -> str:
    """Return what `engine …` leaves on a terminal. It must have no control characters, and only a
    line with a path or a command may be wider than the terminal."""
    status, drawn = run_on_terminal(engine_command(*arguments))
    assert code in (None, status), drawn
    for line in re.split(r"\r\x1b\[K|\n", drawn):
        assert not {"Cc", "Cf"} & {*map(unicodedata.category, line.expandtabs())}, repr(line)
        is_piece = re.match(r"(\w+:)? *(/|ipc://|`|Next: |File )", line)
        assert display_width(line) <= 80 or is_piece, line
    return re.sub(r".*\r\x1b\[K", "", drawn)


def paste(command: str) -> str:
    ran = run(["bash", "-c", f'engine() {{ {shlex.join(engine_command())} "$@"; }}\n{command}'])
    assert ran.code == 0, ran.err
    return ran.out


# --- escaping ------------------------------------------------------------------------------------


def test_no_control_character_or_surrogate_is_left() -> None:
    shown = printable("".join(map(chr, range(0x10000)))).replace("\t", "")
    assert not {"Cc", "Cs", "Zl", "Zp"} & {*map(unicodedata.category, shown)}


def test_message_in_a_pipe_is_escaped_and_stays_one_line(capfd: pytest.CaptureFixture[str]) -> None:
    print_lines("word " * 30 + f"\n{HOSTILE}")
    log_warning(HOSTILE[:-1])
    out, err = capfd.readouterr()
    assert out == "word " * 30 + f"\\n{ESCAPED}\n"
    assert err.endswith(f"{ESCAPED[:-2]}\n")


@pytest.mark.parametrize(
    "command", ["", "count", "count text --words", "doctor", "sim locks", "verify", "kv restore x"]
)
def test_error_escapes_an_argument(command: str) -> None:
    on_terminal(*command.split(), f"{HOSTILE}\udcff", code=None)


def test_names_of_files_and_members_are_escaped() -> None:
    with tarfile.open(f"{HOSTILE}.tar", "w") as archive:
        member, data = tarfile.TarInfo(f"{HOSTILE}\udcff.txt"), b"one malformed \xff byte\n"
        member.size = len(data)
        archive.addfile(member, io.BytesIO(data))
    shown = on_terminal("count", f"{HOSTILE}.tar", "--replace-invalid")
    assert f"{ESCAPED}.tar/{ESCAPED}" in shown


def test_keys_counters_and_tracebacks_of_a_job_are_escaped() -> None:
    Path("job.py").write_text(JOB)
    shown = on_terminal("mr", "run", "job.py", "text", "--top", "1")
    assert shown.endswith(f"  {ESCAPED}: 100\n100  {ESCAPED[:-2]}\n")
    Path("text").write_text("fail\n")
    shown = on_terminal("mr", "run", "job.py", "text", "--top", "1", code=1)
    assert f"\nValueError: {ESCAPED}\n" in shown


def test_store_in_a_hostile_folder() -> None:
    """A store's suggestions can be pasted, and its data is escaped only on a terminal."""
    folder = "-a b;'\x1b"
    cluster = f"--cluster={folder}"
    try:
        shown = on_terminal("kv", "up", f"--dir={folder}", "--replicas=1", "--detach")
        assert "leader" in paste(shown.partition("Next: ")[2])
        on_terminal("kv", "status", cluster)
        on_terminal("kv", "put", HOSTILE, f"{HOSTILE}\udcff", cluster)
        assert on_terminal("kv", "get", HOSTILE, cluster) == f"{ESCAPED}\\xff\n"
        for verb in ("range", "watch --after=0 --limit=1"):
            assert ESCAPED in on_terminal("kv", *verb.split(), "--prefix", "x", cluster)
        piped = subprocess.check_output(engine_command("kv", "get", HOSTILE, "--raw", cluster))
        assert piped == HOSTILE.encode() + b"\xff"
        listed = engine("kv", "range", "--prefix", "x", "--json", cluster).out
        assert listed.rstrip().isprintable()
        assert json.loads(listed)["keys"][0]["key"] == HOSTILE
        on_terminal("kv", "backup", "saved", cluster)
    finally:
        engine("kv", "down", cluster)
    shown = on_terminal("kv", "restore", "saved", "--dir=a;echo b")
    assert shown == "Next: engine kv up --dir 'a;echo b'\n"


# --- suggested commands --------------------------------------------------------------------------


@pytest.mark.parametrize(("shell", "words"), [("sh", WORDS), ("bash", WORDS + INVISIBLE)])
def test_shell_reads_the_words_that_were_quoted(shell: str, words: list[str]) -> None:
    command = command_line(["printf", r"%s\0", *words])
    assert command.isprintable()
    printed = subprocess.check_output([shell], input=command.encode())
    assert os.fsdecode(printed).split("\0")[:-1] == words


def test_command_in_a_wrapped_error_can_be_pasted() -> None:
    folder = "it's a `long` name; with  spaces"
    os.mkdir(folder)
    shown = on_terminal("shards", "status", "--cluster", folder, code=3)
    assert shown.count("\n") > 1
    (command,) = re.findall(r"`(engine .*)`", shown)
    assert paste(f"printf '%s\\n' {command}").splitlines()[-1].endswith(folder)


@pytest.mark.parametrize("field", ["my t;\x1b[45m", "it's $HOME"])
def test_suggested_field_can_be_pasted(field: str) -> None:
    Path("a.jsonl").write_text((json.dumps({field: "whale whale sea"}) + "\n") * 3)
    (word,) = re.findall(
        r"has text in (.*'); correct",
        run(engine_command("count", "a.jsonl", "--field", "x")).err.partition("the record")[2],
    )
    assert "9 words, 2 distinct" in paste(f"engine count a.jsonl --field {word}")


@pytest.mark.parametrize("width", range(10, 80, 7))
def test_wrapping_keeps_commands_and_paths_whole(width: int) -> None:
    os.mkdir("my old texts")
    pieces = [f"`engine kv get {command_line([word])} x`" for word in WORDS + INVISIBLE]
    pieces += ["my old texts", "my old texts/new", "--join ipc://a --token 'b c'", "12 MB"]
    text = f"the job's words: {' and '.join(pieces)}; install it with: pip install a b"
    lines = wrap(text, width)
    assert " ".join(line.strip() for line in lines) == text
    for piece in [*pieces, "pip install a b"]:
        assert any(piece in line for line in lines), piece


# --- width ---------------------------------------------------------------------------------------


def test_wide_characters_take_two_columns() -> None:
    assert wrap("漢字 漢字 漢字", 9) == ["漢字 漢字", "  漢字"]
    assert truncate("漢字漢字", 5) == "漢字"


def test_all_help_fits(capsys: pytest.CaptureFixture[str]) -> None:
    for command in [(), *CommandTree(program.VERBS, program.dispatch).commands()]:
        assert program.run([*command, "--help"]) == 0
    assert not [line for line in capsys.readouterr().out.splitlines() if len(line) > 80]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("doctor", r"OK +python"),
        ("count text --against text", r"likelihood +ratio +word\n"),
        ("bench mr wordcount text --rounds 2 --workers 1,2", r" 1 worker +2 workers\nseconds "),
        ("mr chaos wordcount text --seed 1", r"\nworker kills( +\d+){6}\n"),
        ("sim locks --steps 12", "stopped after 12 events"),
    ],
)
def test_report_fits(command: str, expected: str) -> None:
    assert re.search(expected, on_terminal(*command.split(), code=None))


@pytest.mark.parametrize("remark", ["", "limited by the load generator; rate not reached"])
@pytest.mark.parametrize("size", [2, 5, 12])
def test_table_keeps_every_cell(size: int, remark: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [[f"r{y}", *(f"{y:05}.{x:05}" for x in range(size)), remark] for y in range(size)]
    numeric = [False, *[True] * size, False]
    monkeypatch.setattr(layout, "terminal_width", lambda stream: None)
    assert len(layout.table_lines(rows, numeric)) == size
    monkeypatch.setattr(layout, "terminal_width", lambda stream: 80)
    lines = layout.table_lines(rows, numeric)
    assert max(map(len, lines)) <= 80
    assert {*" ".join(lines).split()} == {word for row in rows for word in " ".join(row).split()}


def test_narrow_table_groups_names_that_begin_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "terminal_width", lambda stream: 14)
    rows = [["", "ms", ""], ["reads, 1 key", "1", ""], ["reads, 2 keys", "2", ""]]
    lines = layout.table_lines(rows, [False, True, False])
    assert lines == ["          ms", "reads", "  1 key    1", "  2 keys   2"]

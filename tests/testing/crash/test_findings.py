"""The causes, the contents and the order of findings."""

from pathlib import Path

import pytest
from support import engine
from testing.crash.crash_runs import OLD_OR_NEW, RENAME, causes, crash, python, python_check

from engine.testing.crash.check_output import reason_lines

pytestmark = pytest.mark.processes


def text_of(program, check, *flags):
    return engine("crash", "--dir", "data", "--check", check, *flags, "--", "sh", "-c", program).out


NODE = """\
node:assert:90
  throw new AssertionError(obj);
  ^

AssertionError [ERR_ASSERTION]: 3 orders are missing
    at Object.<anonymous> (/app/check.js:2:8)
    at node:internal/main/run_main_module:28:49 {
  actual: false,
  expected: true,
  operator: '=='
}

Node.js v20.20.2
"""
JAVA = """\
opening
Exception in thread "main" java.io.EOFException: no header
\tat Check.load(Check.java:9)
\tat Check.main(Check.java:3)
"""
GO = "opening\npanic: no header\n\ngoroutine 1 [running]:\nmain.main()\n\t/app/check.go:4 +0x25\n"
RUST = """\
thread 'main' panicked at check.rs:2:5:
no header
note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
"""


@pytest.mark.parametrize(
    ("output", "lines"),
    [
        (NODE, ["AssertionError [ERR_ASSERTION]: 3 orders are missing"]),
        (JAVA, ['Exception in thread "main" java.io.EOFException: no header']),
        (GO, ["panic: no header"]),
        (RUST, ["thread 'main' panicked at check.rs:2:5:", "no header"]),
        ("\n".join("abcdefghi"), ["a", "b", " ...", "f", "g", "h", "i"]),
        ("a\n  at least one is missing\n", ["a", "  at least one is missing"]),
    ],
    ids=["node", "java", "go", "rust", "long", "short"],
)
def test_reason_is_shown_without_its_stack(output, lines):
    assert reason_lines(output) == lines


def test_reason_before_a_long_stack_is_shown():
    fail = "echo 'Error: no header'; seq -f '    at load (check.js:%g)' 2000; exit 1"
    text = text_of(RENAME, f"{OLD_OR_NEW} || {{ {fail}; }}")
    assert "code 1\n          Error: no header\n  cure" in text


def test_later_error_of_a_finalizer_does_not_hide_the_reason():
    check = """
class Queue:
    def __init__(self):
        self.first = open("data/f").readlines()[0]
    def __del__(self):
        self.first
queue = Queue()"""
    text = text_of("echo new > data/f", python_check(check), "--only=kill")
    assert "code 1\n          IndexError: list index out of range\n  cure" in text


def test_finding_names_all_files_with_its_cause(data):
    for name in "abcdefg":
        (data / name).write_text("old\n")
    program, check = "for f in data/*; do echo new > $f; done", "! grep -L . data/* | grep ."
    [finding] = crash(program, check)["findings"]
    assert (finding["path"], finding["other_paths"]) == ("a", [*"bcdefg"])
    assert "  also in b, c, d, e, f and 1 more\n" in text_of(program, check, "--only=kill")


def test_earlier_name_of_a_file_is_not_another_file():
    [finding] = crash(f"{RENAME}; {RENAME}", OLD_OR_NEW)["findings"]
    assert finding["other_paths"] == []


NEW_LOG = "echo new > data/log; sync data/log; echo log"
PRINTED_FILES_EXIST = "ls data; for f in $(cat); do test -e data/$f || exit; done"


def test_lost_name_of_a_synced_new_file_has_a_remark():
    assert "  remark  unlikely on ext4, XFS and btrfs" in text_of(NEW_LOG, PRINTED_FILES_EXIST)


@pytest.mark.parametrize(
    "program",
    [
        "touch data/log; echo log",
        "touch data/log; echo log; sync data/log",
        "echo new > data/t; sync data/t; mv data/t data/log; echo log",
        f"{NEW_LOG}; sync data; : > data/other; echo other",
    ],
)
def test_other_lost_name_has_no_remark(program):
    [finding] = crash(program, PRINTED_FILES_EXIST)["findings"]
    assert (finding["cause"], finding["remark"]) == ("folder-not-synced", None)


def test_kills_come_first_and_findings_with_a_remark_last():
    program = f"{NEW_LOG}; sync data; {RENAME}; sync data/f data; mkdir data/a data/b"
    check = f"{PRINTED_FILES_EXIST}; {OLD_OR_NEW} && test ! -e data/a -o -e data/b"
    report = crash(program, check)
    assert causes(report) == ["not-atomic", "renamed-before-sync", "folder-not-synced"]


def test_remark_stays_if_the_same_state_follows_from_a_mixture_of_losses():
    program = f"{NEW_LOG}; echo log >> data/f; sync data/f"
    [finding] = crash(program, f"grep -q log data/f || {{ {PRINTED_FILES_EXIST}; }}")["findings"]
    assert finding["remark"]


def on_file(*lines):
    """Return a program in which `fd` is the open file data/f."""
    return python("\n".join(["import os", "fd = os.open('data/f', os.O_RDWR)", *lines]))


def test_torn_write_is_blamed_and_not_an_earlier_unsynced_one(data):
    (data / "f").write_bytes(b"o" * 4096)
    program = on_file("os.pwrite(fd, b'x', 4000)", "os.pwrite(fd, b'n' * 1024, 1024)")
    check = python_check("assert len({*open('data/f').read()[1024:2048]}) == 1")
    [finding] = crash(program, check)["findings"]
    assert (finding["cause"], finding["operation"]["number"]) == ("torn-write", 2)
    assert "checksum" not in finding["cure"]  # the program may have one, and stop at a mismatch


def test_complete_entry_that_cannot_be_recovered_is_no_partial_update():
    entries = "echo entry >> data/f; sync data/f; echo checkpoint >> data/f; touch data/applied"
    check = "test -e data/applied || ! grep entry data/f"
    assert causes(crash(entries, check, "--only=kill")) == ["not-recovered"]
    check = "grep checkpoint data/f || ! grep entry data/f"
    assert causes(crash(entries, check, "--only=kill")) == ["partial-update"]


@pytest.mark.parametrize("sizes", [[3000], [1000], [3000, 1000], [9000]])
def test_file_that_is_rewritten_before_its_truncation_is_overwritten_in_place(data, sizes):
    (data / "f").write_text(f'"{"o" * 2000}"')
    program = on_file(
        f"for size in {sizes}:",
        """    os.pwrite(fd, b'"%s"' % (b'n' * size), 0)""",
        "    os.fsync(fd)",
        "    os.ftruncate(fd, size + 2)",
    )
    check = python_check("import json; json.load(open('data/f'))")
    assert causes(crash(program, check)) == ["overwritten-in-place"]


@pytest.mark.parametrize(
    ("call", "file"),
    [
        ("framework.call(os.truncate, 'data/f', 0)", "bin/tool"),
        ("framework.empty()", "__init__.py"),
    ],
)
def test_library_that_only_forwards_to_compiled_code_is_not_blamed(call, file):
    Path("site-packages/framework").mkdir(parents=True)
    Path("site-packages/framework/__init__.py").write_text(
        "def call(function, *args):\n    return function(*args)\n"
        "def empty():\n    open('data/f', 'w')\n"
    )
    Path("bin").mkdir()
    start = "import os, sys; sys.path.append(os.path.abspath('site-packages')); import framework"
    program = python(f"{start}\n{call}\nopen('data/f', 'a').write('new')", "bin/tool")
    [finding] = crash(program, OLD_OR_NEW, "--only=kill")["findings"]
    assert finding["source"]["file"].endswith(file)


def test_store_into_separate_pages_names_both_and_msync():
    Path("data/f").write_bytes(b"a" * 3 * 4096)
    program = """import mmap, os
pages = mmap.mmap(os.open("data/f", os.O_RDWR), 0)
pages[0] = pages[8192] = ord("b")"""
    check = "data = open('data/f', 'rb').read(); assert data[0] == data[8192]"
    [finding] = crash(python(program), python_check(check))["findings"]
    assert finding["operation"]["text"] == "store into f (8,192 bytes in 2 ranges, at 0 and 8,192)"
    assert finding["cure"].startswith("msync")

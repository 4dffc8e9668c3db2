"""Runs `engine crash` on the folder `data` of the working directory."""

import json
import os
import shlex
import sys
from pathlib import Path

from support import engine

from engine_cmd.instruments.verdicts import EXIT_CODES

WITHOUT_NAMESPACES = """
from engine.testing.crash import sandbox
from engine_cmd.main import main

def refuse(*paths):
    raise PermissionError

sandbox.mount_privately = refuse
main()
"""
RENAME = "echo new > data/t; mv data/t data/f"
SAFE_RENAME = "echo new > data/t; sync data/t; mv data/t data/f; sync data"
OLD_OR_NEW = "grep -Eqx 'old|new' data/f"


# Not every build of Python has these calls.
LIBC_CALLS = """
import ctypes
libc, RWF_DSYNC = ctypes.CDLL(None), 2
def pwritev2(fd, parts, offset, flags):
    vectors = (ctypes.c_char_p * (2 * len(parts)))(*[x for one in parts for x in (one, len(one))])
    assert libc.pwritev2(fd, vectors, len(parts), ctypes.c_long(offset), flags) > 0
def copy_file_range(source, fd, count, *offsets):
    places = [ctypes.byref(ctypes.c_long(one)) for one in offsets] or [None, None]
    return libc.copy_file_range(source, places[0], fd, places[1], ctypes.c_long(count), 0)
"""


def without_undo(code=None):
    """Return the code of an `engine` that leaves the changes outside the folder, so that runs can
    report to the test and to each other."""
    patch = "from engine.testing.crash import outside_changes; outside_changes.EXEMPT = ['']"
    return f"{patch}\n{code or 'from engine_cmd.main import main; main()'}"


def python(code, name="program.py"):
    Path(name).write_text(code)
    return [sys.executable, name]


def python_check(code):
    return shlex.join([sys.executable, "-S", python(code, "check.py")[1]])


def snapshot():
    """Return all that shows a change of the folder, or its replacement by a copy."""
    return {
        path: (stats.st_ino, stats.st_mode, stats.st_mtime_ns, path.is_file() and path.read_bytes())
        for path in (Path("data"), *Path("data").rglob("*"))
        for stats in [os.lstat(path)]
    }


def crash(program, check=None, *flags, undo=True, **options):
    """Return the report for a command or a line of shell. The folder must stay as it is."""
    command = ["sh", "-ec", program] if isinstance(program, str) else program
    flags, before = [*flags, *(["--check", check] if check else [])], snapshot()
    if not undo:
        options["code"] = without_undo(options.get("code"))
    ran = engine("crash", "--dir", "data", "--json", *flags, "--", *command, **options)
    report = json.loads(ran.out)
    assert ran.code == EXIT_CODES.get(report.get("verdict")), ran.out + ran.err
    assert "Traceback" not in ran.err, ran.err
    assert snapshot() == before
    return report


def causes(report):
    """Return the causes of a report's findings; none only for the verdict ok."""
    assert report["verdict"] == ("failed" if report["findings"] else "ok"), json.dumps(report)
    return [finding["cause"] for finding in report["findings"]]


def reason(report):
    assert report["verdict"] == "undecided", json.dumps(report)
    return report["summary"]

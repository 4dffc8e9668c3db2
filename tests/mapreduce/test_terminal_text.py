"""Names, keys and counters that come from data cannot send commands to a terminal."""

import io
import json
import tarfile
from pathlib import Path

import pytest
from in_process import InProcess

CONTROLS = "\x1b\x07\x9b\u202e"
TEXT = f"x{CONTROLS}y"
JOB = """
from engine.mapreduce import Job

class Lines(Job):
    def map(self, document, line):
        self.increment(line)
        yield line, 1

    def reduce(self, line, ones):
        yield line, sum(ones)

class Failing(Lines):
    def map(self, document, line):
        raise ValueError(line)
"""
RESULT = {
    "format": "engine bench 1",
    "kind": "mr",
    "title": TEXT,
    "settings": {},
    "machine": {},
    "warnings": [TEXT],
    "cases": [{"name": TEXT, "metrics": {"m": {"label": TEXT, "better": "lower", "samples": [1]}}}],
}
COMMANDS = {
    "warning": "mr run wordcount malformed.tar --top 1 --replace-invalid",
    "error": "mr run wordcount malformed.tar --top 1",
    "key and counter": "mr run job.py:Lines lines.txt --top 1 --on inline",
    "traceback": "mr run job.py:Failing lines.txt --top 1 --on inline",
    "skipped record": "mr run job.py:Failing lines.txt --top 1 --on inline --skip-bad 1",
    "group": "count malformed.tar --by document --replace-invalid",
    "word": r"count lines.txt --word-pattern \S+",
    "benchmark": "bench compare result.json result.json",
}


@pytest.mark.parametrize("flags", [(), ("--json",)])
@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
def test_control_characters_are_escaped(capsys, monkeypatch, command, flags):
    monkeypatch.syspath_prepend(".")
    with tarfile.open("malformed.tar", "w") as archive:
        member = tarfile.TarInfo(f"{TEXT}\nengine: forged")
        member.size = 5
        archive.addfile(member, io.BytesIO(b"caf\xe9\n"))
    for name, text in {"job.py": JOB, "lines.txt": TEXT, "result.json": json.dumps(RESULT)}.items():
        Path(name).write_text(text)
    ran = InProcess(capsys)(*command.split(), *flags)
    printed = ran.out + ran.err
    assert "\\x9b" in printed or "\\u009b" in printed
    assert not set(CONTROLS) & set(printed), printed
    assert "\nengine: forged" not in printed
    if flags:
        json.loads(ran.out)

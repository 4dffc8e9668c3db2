"""Every reader of a file that users write reads each Unicode encoding, and refuses any other with
the file's name and the line."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from engine.bounded_input import limited_lines
from engine.errors import EngineError
from engine.kv.cluster_file import parse_hosts, read_cluster_file
from engine.kv.hosts.folders import create_cluster
from engine.mapreduce.loading.job_loader import find_job_class
from engine.mapreduce.loading.job_sources import imported_names
from engine.replicated.definition import load_class
from engine.testing.chaos.fault_plan import read_plan
from engine.testing.kill_tests.server_chaos.cluster_file import ClusterFile
from engine.verify.history import read_history
from engine.wire import keyring
from engine.wire.token_auth import read_token
from engine_cmd import keys_user
from engine_cmd.instruments import verify
from engine_cmd.text_file import TextFile

NAME, WORD = "saved.py", "café"
UNICODE = [
    "utf-8",
    "utf-8-sig",
    "utf-16",
    "utf-16-le",
    "utf-16-be",
    "utf-32",
    "utf-32-le",
    "utf-32-be",
]
OPERATION = (
    '{"client": 1, "op": "write", "key": "%s", "args": [1], "call": 0, "outcome": "unknown"}\n'
)
FAULT = '{"kind": "kill:leader", "seconds": 1, "seed": 1}'
PYTHON = f"""\
from engine.mapreduce import Job
WORD = "{WORD}"
from engine.replicated import command as marked
class Words(Job):
    word = WORD
    def map(self, document, line): ...
class Counter:
    word = WORD
    @marked
    def add(self): ...
def command(node): return [WORD]
class Client:
    def __init__(self, node): ...
    def get(self, key): ...
    def put(self, key, value): ...
"""


def lines() -> list[str]:
    with TextFile(NAME) as file:
        return list(file.lines())


def whole() -> object:
    with TextFile(NAME) as file:
        return json.loads(file.read())


def secret() -> str:
    with pytest.MonkeyPatch.context() as patch, open(NAME) as file:
        patch.setattr(sys, "stdin", file)
        return keys_user._read_secret("-").decode()


def hosts() -> list[str]:
    return [replica.address.host for replica in read_cluster_file(NAME).replicas]


def cluster_text() -> str:
    return f"\n# {WORD}\n" + Path(create_cluster("cluster", parse_hosts("db1")).path).read_text()


PYTHON_READERS: dict[str, Callable[[], object]] = {
    "job": lambda: find_job_class(NAME).word,
    "replicated class": lambda: load_class(f"{NAME}:Counter").cls.word,
    "chaos --server": lambda: ClusterFile(NAME).command(None)[0],
}
READERS: dict[str, tuple[str | Callable[[], str], Callable[[], object], object]] = {
    **{name: (PYTHON, read, WORD) for name, read in PYTHON_READERS.items()},
    "history": (
        OPERATION % "a" + OPERATION % WORD,
        lambda: [one.key for one in verify._read_operations(NAME, read_history)],
        ["a", WORD],
    ),
    "kv import": (f"a\n{WORD}\n", lines, ["a", WORD]),
    "kv txn, bench compare": (f'[\n"{WORD}"]\n', whole, [WORD]),
    "cluster.toml": (cluster_text, hosts, ["db1"]),
    "plan": (
        f'{{"version": 1, "seed": 7, "replicas": 3,\n"note": "{WORD}", "accidents": [{FAULT}]}}',
        lambda: read_plan(NAME).seed,
        7,
    ),
    "keys and users": (f"\n# {WORD}\n", lambda: keyring.read_private(NAME).split(), ["#", WORD]),
    "token": ("ab" * 32 + "\n\N{NO-BREAK SPACE}", lambda: read_token(NAME), "ab" * 32),
    "secret": (f"{WORD * 5}\n", secret, WORD * 5),
}
"""For each reader: a text whose line 2, or only line, is not ASCII; the call; its result."""


@pytest.fixture(autouse=True)
def isolated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Undo what loading a Python file does to this process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.setattr(sys, "argv", sys.argv)
    yield
    for name in ("saved", "engine_job_saved", "engine_class_saved", "cluster_file"):
        sys.modules.pop(name, None)


def save(text: str | Callable[[], str], encoding: str) -> None:
    Path(NAME).touch(mode=0o600)
    Path(NAME).write_text(text if isinstance(text, str) else text(), encoding, newline="\r\n")


@pytest.mark.parametrize("encoding", UNICODE)
@pytest.mark.parametrize("reader", READERS)
def test_unicode_is_read(reader: str, encoding: str) -> None:
    text, read, expected = READERS[reader]
    save(text, encoding)
    assert read() == expected


@pytest.mark.parametrize("reader", READERS)
def test_other_encoding_is_refused_with_name_and_line(reader: str) -> None:
    text, read, _ = READERS[reader]
    save(text, "cp1252")
    place = "stdin: line 1" if reader == "secret" else f"{NAME}[:,] line 2"
    with pytest.raises(EngineError, match=f"{place} is not UTF-8; save the file as UTF-8"):
        read()


@pytest.mark.parametrize("encoding", ["cp1252", "cp850", "utf-16"])
@pytest.mark.parametrize("reader", PYTHON_READERS)
def test_python_file_is_read_as_it_declares(reader: str, encoding: str) -> None:
    save(f"#!/usr/bin/env python\n# -*- coding: {encoding} -*-\n{PYTHON}", encoding)
    assert PYTHON_READERS[reader]() == WORD


def test_imports_of_a_job_in_utf16_are_found() -> None:
    assert list(imported_names("import helper".encode("utf-16"), "")) == ["helper"]


@pytest.mark.parametrize("encoding", UNICODE[2:])
def test_lines_do_not_depend_on_where_the_file_is_cut(encoding: str) -> None:
    text = "aé€😀\r\n" * 50
    for limit in range(15, 24):  # it is also the size of a read
        found = limited_lines(io.BytesIO(text.encode(encoding)), limit, "f")
        assert b"".join(found).decode() == text
        found = limited_lines(io.BytesIO(f"{text}é".encode(encoding)[:-1]), limit, "f")
        with pytest.raises(EngineError, match="f: line 51 is not UTF"):
            list(found)

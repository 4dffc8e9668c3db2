"""`engine data`: what it prints, and where. No network: mirrors and the generator only."""

import json
import os

import pytest

from engine.errors import RefusedError, UsageError
from engine_cmd import data


def test_generate_and_fetch_as_text(tmp_path, capsys):
    to = str(tmp_path / "texts")
    assert data.main(["generate", "--out", to, "--size", "64K", "--files", "2"]) == 0
    out, err = capsys.readouterr()
    assert out.startswith(f"{to}: 65,536 bytes in 2 files, ")
    assert "natural-2.txt: 32,768 bytes" in err
    assert data.main(["fetch", "--out", to]) == 0
    out, err = capsys.readouterr()
    assert out == f"{to}: already complete, 2 texts, 65,536 bytes, generated prose\n"
    assert data.main(["fetch", "--out", to, "--source", "generate"]) == 0
    out, err = capsys.readouterr()
    assert "generated prose" in out


def test_json_output(tmp_path, capsys):
    to = str(tmp_path / "texts")
    command = ["generate", "--out", to, "--size", "9000", "--preset", "cardinal", "--json"]
    assert data.main(command) == 0
    made = json.loads(capsys.readouterr().out)
    assert (made["size"], made["already"], made["exact"]["distinct"]) == (9000, False, 225)
    assert data.main(["fetch", "--out", to, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert (report["source"], report["already"], report["bytes"]) == ("generator", True, 9000)


def test_the_list_names_titles_authors_licences(capsys):
    assert data.main(["fetch", "--list"]) == 0
    out = capsys.readouterr().out
    for part in ("Moby Dick, by Herman Melville", "David Wyllie", "Project Gutenberg License"):
        assert part in out
    assert data.main(["fetch", "--list", "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["texts"]) == 26


def test_unknown_files_are_reported(tmp_path, capsys):
    data.main(["generate", "--out", str(tmp_path), "--size", "9000"])
    (tmp_path / "_mine.txt").write_text("mine")
    data.main(["fetch", "--out", str(tmp_path)])
    assert "also holds _mine.txt:" in capsys.readouterr().err


def test_errors_are_raised_to_the_caller(tmp_path):
    with pytest.raises(UsageError, match="is not a size"):
        data.main(["generate", "--out", str(tmp_path / "x"), "--size", "big"])
    os.mkdir(tmp_path / "empty")
    with pytest.raises(RefusedError, match="no text of the catalogue"):
        data.main(["fetch", "--out", str(tmp_path / "x"), "--mirror", str(tmp_path / "empty")])
    with pytest.raises(UsageError, match="invalid choice: 'ftp'"):
        data.main(["fetch", "--source", "ftp"])

"""`engine verify` in this process."""

import json

import pytest
from support import CommandResult

from engine_cmd.main import main


@pytest.fixture
def call(capsys, tmp_path, monkeypatch):
    """Return a function that runs the command in `tmp_path`."""
    monkeypatch.chdir(tmp_path)
    return lambda *arguments: CommandResult(main(["verify", *arguments]), *capsys.readouterr())


@pytest.fixture
def check_misuse(call):
    def check(arguments, code, reason):
        found = call(*arguments)
        assert found.code == code
        assert reason in found.err
        assert found.err.count("\n") == 1
        found = call(*arguments, "--json")
        assert found.code == json.loads(found.out)["exit_code"] == code

    return check

"""Commands that run in the test's own process, where they take a few milliseconds."""

from __future__ import annotations

import json

import pytest
from support import CommandResult

from engine_cmd.main import main


class InProcess:
    """Runs `engine FIRST… WORDS… LAST…` when it is called with the words."""

    def __init__(
        self, capture: pytest.CaptureFixture[str], *first: str, last: tuple[str, ...] = ()
    ) -> None:
        self._capture, self._first, self._last = capture, first, last

    def __call__(self, *words: object) -> CommandResult:
        self._capture.readouterr()
        code = main([*self._first, *map(str, words), *self._last])
        return CommandResult(code, *self._capture.readouterr())

    def fails(self, code: int, text: str, *words: object) -> None:
        """Check that a command fails with one sentence on stderr, or with `--json` one object on
        stdout."""
        ran = self(*words)
        assert (ran.code, ran.out) == (code, ""), ran
        assert ran.err.startswith("engine: "), ran.err
        assert ran.err.count("\n") == 1, ran.err
        assert text in ran.err, ran.err
        ran = self(*words, "--json")
        assert (ran.code, ran.err) == (code, ""), ran
        output = json.loads(ran.out)
        assert output == {"error": output["error"], "exit_code": code, "detail": ""}, output
        assert text in output["error"], output

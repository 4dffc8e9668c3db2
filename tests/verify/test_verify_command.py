"""`engine verify`: what it prints, and how it ends."""

from __future__ import annotations

import io
import json
import sys
from pathlib import Path
from typing import Any

import pytest
from support import engine, needs_linux, run

from engine.errors import DamagedData
from engine.verify.history import Operation, history_lines
from engine.verify.models import MODELS
from engine_cmd import main as program
from engine_cmd.instruments import verify

GOOD = [Operation(1, "write", "x", "a", 0, 1), Operation(2, "read", "x", (), 2, 3, "a")]
BAD = [*GOOD, Operation(2, "read", "y", (), 4, 5, "a")]
HARD = [Operation(n, "write", "z", str(n), 0, 2) for n in range(26)]
HARD.append(Operation(99, "read", "z", (), 3, 4, "never written"))


def saved(folder: Path, operations: list[Operation]) -> str:
    path = folder / "history.jsonl"
    path.write_text("".join(history_lines(operations)))
    return str(path)


def test_linearizable_history_exits_with_0(tmp_path: Path, call) -> None:
    out = tmp_path / "wrong.html"
    flags = ("--model", "register", "--html", str(out))
    code, output, _ = call(saved(tmp_path, GOOD), *flags)
    assert (code, output) == (0, "linearizable: 2 operations on 1 key\n")
    assert not out.exists(), "there is nothing to draw"


def test_violation_exits_with_1_and_is_drawn(tmp_path: Path, call) -> None:
    out = tmp_path / "wrong.html"
    flags = ("--model", "register", "--html", str(out))
    code, output, _ = call(saved(tmp_path, BAD), *flags)
    assert code == 1
    assert output.startswith("not linearizable: 3 operations on 2 keys, 1 of the keys wrong\n")
    assert '"y": its only operation has a wrong result' in output
    assert output.endswith(f"visualization written to {out}\n")
    assert "<svg" not in out.read_text()
    assert "Not linearizable" in out.read_text()


@pytest.mark.parametrize(
    ("model", "changes", "reason"),
    [
        *((model, None, "No operation succeeded") for model in (*MODELS, "store")),
        ("register", {"outcome": "fail"}, "No operation succeeded"),
        ("register", {"outcome": "unknown", "return": None}, "No operation succeeded"),
        ("register", {}, "let the clients read"),
        ("append", {}, "let the clients read"),
        ("versioned", {"args": ["a", 0], "result": "maybe"}, "let the clients read"),
    ],
)
def test_history_that_cannot_fail_is_undecided(model, changes, reason, tmp_path, call) -> None:
    put = json.loads(next(history_lines([Operation(1, "put", "x", "a", 0, 1)])))
    (tmp_path / "h").write_text("" if changes is None else json.dumps(put | changes))
    code, output, _ = call("h", "--model", model)
    assert (code, output.split(":")[0], reason in output) == (5, "undecided", True)
    result = json.loads(call("h", "--model", model, "--json")[1])
    assert (result["verdict"], reason in result["reason"]) == ("undecided", True)


def test_timeout_is_undecided(tmp_path: Path, call) -> None:
    path = saved(tmp_path, [*GOOD, *HARD])
    flags = ("--model", "register", "--timeout", "0.05")
    code, output, _ = call(path, *flags)
    assert code == 5
    assert output.startswith("undecided: 29 operations on 2 keys, 1 of the keys")
    assert "z: out of seconds after" in output
    assert output.endswith("; the limit is --timeout 0.05\n")
    code, output, _ = call(path, *flags, "--json")
    assert (code, json.loads(output)["verdict"]) == (5, "undecided")


def test_configuration_limit_is_undecided(
    tmp_path: Path, call, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verify, "CONFIGURATIONS_MAX", 1000)
    path = saved(tmp_path, HARD)
    code, output, _ = call(path, "--model", "register", "--json", "--timeout", "never")
    assert (code, json.loads(output)["undecided"]) == (5, [{"key": "z", "bound": "configurations"}])


def shell(script: str, *arguments: str) -> tuple[int, str, str]:
    return run(["sh", "-c", script, "sh", sys.executable, "-m", "engine_cmd.main", *arguments])


@needs_linux
@pytest.mark.parametrize(("others", "code"), [(GOOD, 5), (BAD, 1)])
def test_search_without_memory_is_undecided_and_hides_no_violation(
    tmp_path: Path, others: list[Operation], code: int
) -> None:
    path = saved(tmp_path, [*HARD, *others])
    ran = shell('ulimit -d 40000; "$@"', "verify", path, "--model", "register", "--json")
    assert (ran[0], json.loads(ran[1])["undecided"]) == (code, [{"key": "z", "bound": "memory"}])


@needs_linux
def test_search_stays_within_the_available_memory(tmp_path: Path) -> None:
    """Under the limit of a cgroup no allocation fails: the kernel kills the process."""
    program_text = (
        "from engine.runtime import process_memory, system\n"
        "from engine_cmd.main import main\n"
        "process_memory.available_memory = lambda *_: 0\n"
        "print(main(['verify', 'history.jsonl', '--model', 'register', '--timeout', '20']))\n"
        "assert system.own_peak_memory() < 120 << 20\n"
    )
    saved(tmp_path, HARD)
    ran = run([sys.executable, "-c", program_text], cwd=tmp_path)
    assert (ran.code, ran.out.split()[-1]) == (0, "5")
    assert "z: out of memory" in ran.out


@pytest.mark.parametrize(
    ("error", "code"), [(KeyError("x"), 70), (DamagedData("f", 0, "x"), 70), (MemoryError(), 5)]
)
@pytest.mark.parametrize(
    ("function", "line"),
    [
        ("engine.verify.history.read_history", "verify history.jsonl --model register"),
        ("engine.verify.trace_checker.check_traces", "verify --trace history.jsonl"),
        ("engine.testing.chaos.runner.ChaosRun", "chaos --evidence run"),
    ],
)
def test_crash_has_not_the_exit_code_of_a_verdict(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    function: str,
    line: str,
    error: Exception,
    code: int,
) -> None:
    def crash(*_: object, **options: object) -> None:
        raise error

    saved(tmp_path, GOOD)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(function, crash)
    assert program.main(line.split()) == code
    assert ("Traceback" in capsys.readouterr().err) == isinstance(error, KeyError)
    assert program.main([*line.split(), "--json"]) == code
    assert json.loads(capsys.readouterr().out)["exit_code"] == code


@needs_linux
@needs_linux
def test_full_stdout_is_no_violation(tmp_path: Path) -> None:
    ran = shell('"$@" > /dev/full', "verify", saved(tmp_path, GOOD), "--model", "register")
    assert ran[0] == 70
    assert "cannot be written (No space left on device)" in ran[2]


@pytest.mark.parametrize(("operations", "code"), [(GOOD, 0), (BAD, 1)])
def test_json_output_is_one_object(
    operations: list[Operation], code: int, tmp_path: Path, call
) -> None:
    found = call(saved(tmp_path, operations), "--model", "register", "--json")
    output: dict[str, Any] = json.loads(found[1])
    assert found[0] == code
    assert output["verdict"] == ("violation" if code else "ok")
    assert output["operations"] == len(operations)
    assert [one["key"] for one in output["wrong"]] == (["y"] if code else [])
    assert (output["html"], output["error"]) == (None, None)


def test_from_stdin(call, monkeypatch: pytest.MonkeyPatch) -> None:
    for text, code in (
        ("".join(history_lines(BAD)), 1),
        ("".join(history_lines(GOOD)), 0),
        ("{", 2),
    ):
        stdin = io.TextIOWrapper(io.BytesIO(text.encode()))
        monkeypatch.setattr(sys, "stdin", stdin)
        assert call("-", "--model", "register")[0] == code


@pytest.mark.parametrize(
    ("arguments", "code", "reason"),
    [
        (["history.jsonl"], 2, "--model"),
        (["history.jsonl", "--model", "kv"], 2, "'kv'"),
        (["history.jsonl", "--model", "lock", "--timeout", "0"], 2, "timeout"),
        (["nothing.jsonl", "--model", "lock"], 3, "There is no history nothing.jsonl."),
        ([".", "--model", "lock"], 2, ". cannot be read"),
        (["history.jsonl", "--model", "lock"], 2, "history.jsonl, line 1: this model has no"),
        (["history.jsonl", "--model", "register", "--html", "no/x"], 2, "there is no folder"),
    ],
)
def test_misuse_is_one_sentence(arguments, code, reason, tmp_path, call) -> None:
    saved(tmp_path, BAD)
    call.fails(code, reason, *arguments)


def test_installed_command_checks_histories(tmp_path: Path) -> None:
    ran = engine("verify", saved(tmp_path, BAD), "--model", "register")
    assert ran.code == 1
    assert "not linearizable" in ran.out
    assert "0 if it is linearizable" in " ".join(engine("verify", "--help").out.split())


def test_command_offers_every_model() -> None:
    assert tuple(MODELS) == verify.MODELS

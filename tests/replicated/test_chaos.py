"""`engine chaos CLASS` and `engine verify --model CLASS`."""

import json
import os
import re
from pathlib import Path
from random import Random

import pytest
from support import ci_or_full, engine

from engine.errors import UsageError
from engine.replicated.definition import load_class
from engine.testing.kill_tests.class_calls import calls_of_function, generated_calls

CLASSES = Path(__file__).with_name("example_classes.py")
PATIENCE = 30


def chaos(folder, name, *flags, **options):
    arguments = "chaos", f"{CLASSES}:{name}", "--patience", PATIENCE, "--json", *flags
    ran = engine(*arguments, cwd=folder, **options)
    return ran.code, json.loads(ran.out)


def plan(folder, *kinds, seconds=0.1):
    faults = [{"kind": kind, "seconds": seconds, "seed": n} for n, kind in enumerate(kinds)]
    text = json.dumps({"version": 1, "seed": 1, "replicas": 3, "accidents": faults})
    (folder / "plan.json").write_text(text)
    return "--plan", "plan.json"


@pytest.mark.parametrize("seed", ci_or_full([1], range(1, 21)))
def test_correct_class_passes_and_its_history_is_linearizable(tmp_path, seed):
    code, report = chaos(
        tmp_path, "Bank", "--seed", str(seed), "--seconds", "4", "--evidence", "run"
    )
    assert (code, report["verdict"], report["warnings"]) == (0, "ok", []), report
    assert report["faults"]["snapshot"]
    assert report["calls"].keys() == {"deposit", "withdraw", "reward", "tags"}
    ran = engine("verify", "run/history.jsonl", "--model", f"{CLASSES}:Bank", cwd=tmp_path)
    assert ran.out.startswith(f"linearizable: {sum(report['calls'].values())} operations")


@pytest.mark.parametrize(
    ("name", "method", "cause"),
    [
        ("WithClock", "touch", "touch reads the clock with time.time() at example_classes.py:"),
        ("WithSetOrder", "serve", "with another hash seed: it depends on the order of a set"),
        ("WithRandomDefault", "issue", "issue draws random numbers at example_classes.py:"),
        ("WithGlobal", "ticket", "ticket changes the global variable issued"),
    ],
)
def test_planted_fault_is_found_and_explained(tmp_path, name, method, cause):
    faults = plan(tmp_path, "snapshot:all", "kill:leader", "quiet", "quiet")
    code, report = chaos(tmp_path, name, *faults, env={**os.environ, "PYTHONHASHSEED": "0"})
    assert (code, report["verdict"]) == (1, "failed")
    found = rf"(has halted|was repaired): {method} \(command "
    assert re.search(
        "its replays differ" if name == "WithGlobal" else found, report["violations"][0]
    )
    assert report["cause"].startswith(method)
    assert cause in report["cause"]
    assert (Path(report["dir"]) / "history.jsonl").exists()


@pytest.mark.parametrize(
    ("switch", "kinds"),
    ci_or_full(
        [("no-dedupe", ["weather"] * 3)],
        [("no-dedupe", ["weather"] * 3), ("stale-reads", ["isolate:leader", "pause:leader"] * 8)],
    ),
)
def test_repeated_command_or_stale_query_is_found(tmp_path, switch, kinds):
    faults = plan(tmp_path, *kinds, seconds=1.5)
    code, report = chaos(tmp_path, "Counter", *faults, "--unsafe", switch, "--i-am-testing")
    assert code == 1
    assert "not those of a single object" in report["violations"][0]


@pytest.mark.parametrize(
    ("unsafe", "code", "verdict"),
    [((), 143, "undecided"), (("--unsafe", "no-dedupe", "--i-am-testing"), 1, "failed")],
)
def test_stopped_run_checks_the_answers_so_far(tmp_path, unsafe, code, verdict):
    stop_at_last_fault = """
import signal, sys
from engine.testing.chaos.nemesis import Nemesis
from engine_cmd.main import main

def inject(self, fault, inject=Nemesis.inject):
    inject(self, fault, lambda: fault.kind == "kill:all" and signal.raise_signal(signal.SIGTERM))

Nemesis.inject = inject
sys.exit(main(sys.argv[1:]))
"""
    faults = plan(tmp_path, *["weather"] * (3 if unsafe else 1), "kill:all", seconds=1.5)
    ended, report = chaos(tmp_path, "Counter", *faults, *unsafe, code=stop_at_last_fault)
    assert (ended, report["verdict"]) == (code, verdict), report
    assert ("not those of a single object" if unsafe else "SIGTERM stopped") in report["error"]
    assert [*tmp_path.glob("Counter.chaos-*/replicas/*.log")]


def test_class_attribute_is_blamed_and_no_answer(tmp_path):
    model = f"{CLASSES}:WithClassAttribute"
    flags = *plan(tmp_path, "lead"), "--patience", PATIENCE, "--evidence", "run"
    ran = engine("chaos", model, *flags, cwd=tmp_path)
    assert (ran.code, "single object" in ran.out, "put " in ran.err) == (1, False, False)
    assert "put changes the class attribute WithClassAttribute.items" in ran.out
    put = {"client": 1, "op": "put", "key": "a", "args": ["x", 1], "call": 1, "return": 2}
    (tmp_path / "plain").write_text(json.dumps({**put, "result": None, "outcome": "ok"}))
    for history in ("run/history.jsonl", "plain"):
        ran = engine("verify", history, "--model", model, cwd=tmp_path)
        assert (ran.code, "changes the class attribute" in ran.err) == (2, True)


def test_run_in_which_every_command_raises_is_no_pass(tmp_path):
    code, report = chaos(tmp_path, "Counter", *plan(tmp_path, "lead"), "--calls", "add_text")
    assert (code, report["error"][:38]) == (5, "Every command has raised an exception:")


def test_fault_that_needs_keys_is_refused(tmp_path):
    code, report = chaos(tmp_path, "Counter", "--only", "slow-links")
    assert (code, "needs a store" in report["error"]) == (2, True)


def test_calls_fit_a_type_alias(tmp_path):
    (file := tmp_path / "aliased.py").write_text(
        "from engine.replicated import command\n"
        "type Amount = int\n"
        "class Till:\n"
        "    @command\n"
        "    def add(self, amount: Amount): self.last = amount\n"
    )
    definition = load_class(f"{file}:Till")
    _, amount = definition.codec.unpack(generated_calls(definition)(Random(1))[1])
    assert type(amount) is int


def test_calls_fit_parameters_without_annotations():
    for name, expected in (("Untyped", (str, int)), ("WithSetOrder", (str, str))):
        definition = load_class(f"{CLASSES}:{name}")
        draw, rng = generated_calls(definition), Random(1)
        calls = [definition.codec.unpack(draw(rng)[1])[1:] for _ in range(20)]
        assert {tuple(map(type, call)) for call in calls if call} == {expected}
    for function in ("missing", "Counter"):
        with pytest.raises(UsageError, match=function):
            calls_of_function(definition, function)


def verify(tmp_path, *operations, flags=()):
    fields = "op", "args", "call", "return", "result", "revision"
    rows = [dict(zip(fields, operation, strict=False)) for operation in operations]
    lines = [
        {"client": n, "key": "c", "outcome": "ok" if row["return"] else "unknown", **row}
        for n, row in enumerate(rows)
    ]
    (tmp_path / "history").write_text("\n".join(map(json.dumps, lines)))
    return engine("verify", "history", "--model", f"{CLASSES}:Counter", *flags, cwd=tmp_path)


def test_history_without_revisions_is_searched(tmp_path):
    ran = verify(
        tmp_path,
        ("add", [1], 1, 9, 3.5),
        ("add", [{"$keywords": {"amount": 2.5}}], 2, 8, 2.5),
        ("add", ["x"], 3, 4, {"$raised": "TypeError"}),
        ("add", [10], 3, None, None),
        ("get", [], 10, 11, 13.5),
    )
    assert ran == (0, "linearizable: 5 operations on 1 key\n", "")


def test_stale_query_is_found_whatever_its_revision_claims(tmp_path):
    ran = verify(tmp_path, ("add", [1], 1, 2, 1, 2), ("get", [], 3, 4, 0, 1), flags=("--html", "p"))
    assert ran.code == 1
    assert "this cannot come: client 1 get () → 0" in ran.out
    assert "{'value': 1}" in (tmp_path / "p").read_text()


@pytest.mark.parametrize(
    ("operation", "text"),
    [
        (("sub", [], 1, 2, 0), "Counter has no 'sub'; it has add, get"),
        (("add", [{"$base64": "!"}], 1, 2, 0), "line 1 has an invalid value"),
        (("add", 5, 1, 2, 0), "args is 5"),
    ],
)
def test_invalid_line_gets_one_sentence(tmp_path, operation, text):
    ran = verify(tmp_path, operation)
    assert (ran.code, ran.err.count("\n")) == (2, 1)
    assert text in ran.err

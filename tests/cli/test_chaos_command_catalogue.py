"""`engine chaos -- COMMAND` finds the bugs of `tests/testing/catalogue/store`, and passes their
corrected twins."""

from __future__ import annotations

import json
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from support import engine, first_seed, in_soak

pytestmark = [
    pytest.mark.processes,
    pytest.mark.forked_programs(
        "engine_cmd.instruments.chaos", "engine.testing.kill_tests.program_run"
    ),
]

FOLDER = Path(__file__).parents[1] / "testing/catalogue/store"
NAMES = sorted({path.stem for path in FOLDER.glob("*.py")} - {"store_program"})


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # a failure leaves its evidence there


def check_program(name: str, flags: list[str], variant: str) -> dict[str, int]:
    """Check the verdict on a program, and return the errors that it has met."""
    command = [sys.executable, str(FOLDER / f"{name}.py")]
    if "def check(" in Path(command[1]).read_text():
        flags = [*flags, "--restart", "--check", shlex.join([*command, "check"])]
    ran = engine("chaos", "--json", *flags, "--", *command, variant)
    expected = (1, True) if variant == "faulty" else (0, False)
    assert (ran.code, "wrong result" in ran.err) == expected, f"{name} {variant}\n{ran.err}"
    return json.loads(ran.out)["client_errors"]


@pytest.mark.parametrize("variant", ["faulty", "correct"])
@pytest.mark.parametrize(
    ("name", "fault", "error"),
    [
        ("repeated_append", "lost-reply", "unknown_outcomes"),
        ("repeated_incr", "lost-reply", "broken_connections"),
        ("watch_from_now", "end-watch", "ended_watches"),
        ("transfer_in_two_writes", "kill-program:after", "kills"),
    ],
)
def test_one_kind_of_fault_tells_the_twins_apart(name, fault, error, variant) -> None:
    assert check_program(name, ["--only", fault, "--seed", "1"], variant)[error]


@in_soak
@pytest.mark.parametrize("variant", ["faulty", "correct"])
def test_default_faults_tell_all_twins_apart(variant: str) -> None:
    """The runs mostly wait, so several run at once. Bugs are searched with a fixed seed."""
    flags = ["--seed", str(1 if variant == "faulty" else first_seed())]
    with ThreadPoolExecutor(6) as threads:
        list(threads.map(partial(check_program, flags=flags, variant=variant), NAMES))

"""The pytest fixture `engine_crash`."""

import re
import sys
from pathlib import Path

import pytest
from testing.crash.crash_runs import SAFE_RENAME, snapshot

from engine.errors import UsageError

pytestmark = pytest.mark.processes


def test_closure_fails_with_its_line_and_keeps_the_state(engine_crash, data):
    def save():
        (data / "f").write_text("new\n")

    def check():
        assert (data / "f").read_text() in ("old\n", "new\n")

    before = snapshot()
    with pytest.raises(pytest.fail.Exception, match="f was overwritten in place") as failure:
        engine_crash(data, save, check)
    text = str(failure.value)
    assert f"{Path(__file__).name}:{save.__code__.co_firstlineno + 1}, in save" in text
    assert "assert '' in ('old" in text
    assert Path(re.search("state   (.*)", text)[1], "f").read_text() == ""
    assert snapshot() == before


def test_coroutine_and_a_check_that_returns_a_truth_value(engine_crash, data):
    async def save():
        (data / "g").touch()
        print("saved")

    def check(printed):
        return (data / "g").exists() or not printed

    assert engine_crash(data, save, check, only="kill").states == 3
    assert engine_crash(data, save).verdict == "ok"
    with pytest.raises(pytest.fail.Exception, match="its folder was not synced"):
        engine_crash(data, save, check)


def test_stream_that_pytest_has_captured_counts_as_printed(engine_crash, data):
    def save(stream=sys.stdout):
        (data / "g").touch()
        print("saved", file=stream, flush=True)

    with pytest.raises(pytest.fail.Exception, match="printed saved"):
        engine_crash(data, save, lambda printed: (data / "g").exists() or not printed)


@pytest.mark.parametrize(
    ("check", "words"),
    [
        (lambda: re.match("old|new", Path("data/f").read_text()), "type Match"),
        (lambda printed: printed in Path("data/f").read_text(), "nothing was printed"),
    ],
)
def test_check_that_could_not_fail_is_undecided(engine_crash, check, words):
    with pytest.raises(pytest.fail.Exception, match=words):
        engine_crash("data", "echo new > data/f", check)


def test_commands_work_too(engine_crash):
    assert engine_crash("data", SAFE_RENAME, ["test", "-s", Path("data/f")]).verdict == "ok"


def test_undecided_fails_the_test(engine_crash, data):
    with pytest.raises(pytest.fail.Exception, match=r"ZeroDivisionError.*\nundecided"):
        engine_crash(data, lambda: 1 / 0)


def test_open_file_of_the_folder_is_refused(engine_crash, data):
    with open(data / "f", "a") as file, pytest.raises(UsageError, match="f is open"):
        engine_crash(data, lambda: file.write("more"))

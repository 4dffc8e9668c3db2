"""The states that a kill leaves within a write, and the choice of a sample."""

from pathlib import Path

import pytest
from support import ci_or_full
from testing.crash.crash_runs import causes, crash, python, python_check

pytestmark = pytest.mark.processes


def append(size, flags="0"):
    opened = f"os.open('data/f', os.O_WRONLY | os.O_APPEND | {flags})"
    return python(f"import os; os.write({opened}, b'x' * {size - 1} + b'\\n'); print('saved')")


WHOLE_LINES = 'test -z "$(tail -c 1 data/f | tr "\\0" 0)"'


@pytest.mark.parametrize("flags", ["0", "os.O_SYNC"])
def test_kill_cuts_a_write_at_a_page_boundary(flags):
    program = append(20_000, flags)
    [finding] = crash(program, WHOLE_LINES, "--evidence", "kept")["findings"]
    assert (finding["cause"], finding["crash"]["kind"]) == ("interrupted-write", "kill")
    assert Path(finding["kept"], "f").read_text() == "old\n".ljust(3 * 4096, "x")
    assert not Path(f"{finding['kept']}.stdout").exists()
    replayed = crash(program, WHOLE_LINES, "--replay", finding["states"][0])
    assert "kill during operation 1: f has only 12,284 bytes of this write" in replayed["notes"][0]


@pytest.mark.parametrize(("size", "found"), [(4092, []), (4093, ["interrupted-write"])])
def test_kill_does_not_cut_a_write_within_one_page(size, found):
    assert causes(crash(append(size), WHOLE_LINES, "--only=kill")) == found


def test_cut_write_leaves_the_old_data_behind_it(data):
    (data / "f").write_text("o" * 9000)
    program = python("import os; os.pwrite(os.open('data/f', os.O_RDWR), b'n' * 200, 4000)")
    check = python_check("assert open('data/f').read().count('n') in (0, 200)")
    [finding] = crash(program, check, "--only=kill", "--evidence", "kept")["findings"]
    assert Path(finding["kept"], "f").read_text() == ("o" * 4000 + "n" * 96).ljust(9000, "o")


SAVES = """
import os
log = os.open("data/log", os.O_WRONLY | os.O_CREAT | os.O_SYNC)
for number in range(200):
    fd = os.open("data/t", os.O_WRONLY | os.O_CREAT)
    os.write(fd, b"%d" % number)
    if number != 137:
        os.fsync(fd)
    os.close(fd)
    {}
    os.rename("data/t", "data/f")
"""


@pytest.mark.parametrize("seed", range(ci_or_full(1, 2)))
@pytest.mark.parametrize("between", ["pass", "os.write(log, b'.')"])
def test_sample_has_the_one_save_without_a_sync(between, seed):
    flags = "--max-states", 100, "--seed", seed
    report = crash(python(SAVES.format(between)), "test -s data/f", *flags)
    assert (causes(report), report["sampled"]) == (["renamed-before-sync"], True)


def test_cut_writes_leave_room_for_power_losses_in_a_sample():
    code = "import os\nfd = os.open('data/f', os.O_RDWR)\n"
    code += (
        "for number in range(2000): os.pwrite(fd, b'%04d%04d' % (number, number), 4092); print()"
    )
    [note] = crash(python(code), "cat data/f", "--max-states", 150)["notes"]
    assert int(note.rpartition("power losses after ")[2]) >= 4

"""With default settings, each faulty program has one finding, and its corrected twin none."""

import shlex
import sys

import pytest
from code_rules import ROOT
from support import ci_or_full, first_seed, run
from testing.crash.crash_runs import causes, crash

pytestmark = pytest.mark.processes

PROGRAMS = ROOT / "tests/testing/catalogue/files"
CAUSES = {
    "save_in_place": "overwritten-in-place",
    "rename_without_sync": "renamed-before-sync",
    "unsynced_folder": "folder-not-synced",
    "early_acknowledgement": "reported-before-sync",
    "stale_lock": "left-behind",
    "cursor_beside_output": "not-atomic",
    "header_before_record": "torn-write",
    "length_without_checksum": "torn-write",
    "early_compaction": "folder-not-synced",
    "marker_before_parts": "data-not-synced",
}


@pytest.mark.parametrize("seed", ci_or_full(range(1), range(10)))
@pytest.mark.parametrize("version", ["faulty", "corrected"])
@pytest.mark.parametrize("name", CAUSES)
def test_only_the_faulty_version_fails(name, version, seed):
    path = PROGRAMS / f"{name}.py"
    prepare, program, check = (
        [sys.executable, "-S", str(path), step, version] for step in ("prepare", "run", "check")
    )
    assert run(prepare).code == 0
    check = shlex.join(check) if "def check" in path.read_text() else None
    report = crash(program, check, "--seed", first_seed() + seed)
    assert causes(report) == [CAUSES[name]] * (version == "faulty")
    assert not report["sampled"]

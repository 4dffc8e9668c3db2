"""Run the suites of CI or slices of the soak, and remember what has passed on this machine.

    suite_runs.py ci               the quick suite, and the others unless they have passed
    suite_runs.py soak [SLICE…]    these slices; `next` is the slice that was green longest ago
    suite_runs.py status           when each slice was last green

A suite's key is a hash of all files that it can reach (`tests/shared/suites.py`), of the Python and
of the settings. A run is recorded under it only if the tree is clean before and after, and if
`reach_guard.py` has seen no other file in use. `ENGINE_CI_ALL=1` ignores the records.
"""

from __future__ import annotations

import json
import os
import platform
import random
import subprocess
import sys
import sysconfig
import time
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests/shared"))

from suites import QUICK, SUITES, can_reach  # noqa: E402

RECORDS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "engine-ci")
REPORTS = ROOT / "build/reports"
SETTINGS = ("ENGINE_", "PYTEST_", "CONSTRAINTS", "CI=")
"""Beginnings of the variables that change what a suite checks, except for `NO_SETTINGS`."""
NO_SETTINGS = ("ENGINE_CI_ALL", "ENGINE_WATCHDOG")
GUARD = "with open(os.environ['SUITE_GUARD']) as file: exec(file.read(), {})"
GUARD_LINE = f"import os; 'SUITE_REACH' in os.environ and exec({GUARD!r})\n"
SLICE_SECONDS = 600
SLOWEST_TESTS = 15


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)


def clean_commit() -> str | None:
    """Return the commit of the tree, unless the tree differs from it."""
    if not (ROOT / ".git").exists() or git("status", "--porcelain", "--untracked-files=all"):
        return None
    return git("rev-parse", "--short", "HEAD").strip()


def files_of(commit: str) -> dict[str, str]:
    """Return the mode and hash of each path."""
    entries = [entry.split("\t") for entry in git("ls-tree", "-rz", commit).split("\0")[:-1]]
    return {path: content for content, path in entries}


def key_of(suite: str, files: dict[str, str]) -> str:
    reachable = {path: content for path, content in files.items() if can_reach(suite, path)}
    variables = [f"{name}={text}" for name, text in os.environ.items() if name not in NO_SETTINGS]
    settings = sorted(one for one in variables if one.startswith(SETTINGS))
    machine = sys.version, os.path.realpath(sys.executable), platform.platform(), os.getuid()
    return sha256(json.dumps([reachable, settings, machine]).encode()).hexdigest()[:32]


def write_record(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    (new := path.with_suffix(f".{os.getpid()}")).write_text(text)
    new.replace(path)


# --- runs ----------------------------------------------------------------------------------------


class Run(NamedTuple):
    name: str
    passed: bool
    seconds: float
    cpu_seconds: float
    """CPU time of all its processes."""
    tests: dict[str, float]
    """Seconds of each test that was not skipped."""
    note: str = ""


def run_suite(name: str, suite: str, flags: str = "", *, alone: bool, **variables: str) -> Run:
    """Run a suite by its make target. Unless it runs alone, its output is printed at its end."""
    REPORTS.mkdir(parents=True, exist_ok=True)
    (report := REPORTS / f"{name}.xml").unlink(missing_ok=True)
    flags += f" --junitxml={report.relative_to(ROOT)} {os.environ.get('PYTEST_ARGS', '')}"
    command = ["make", "test" if suite == QUICK else f"test-{suite}", f"PYTEST_ARGS={flags}"]
    output = {} if alone else {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    command += [] if alone else [f"TEST_WORKERS={os.cpu_count()}"]
    start = time.monotonic()
    with subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, **output) as make:
        if make.stdout:
            sys.stdout.buffer.write(make.stdout.read())
            sys.stdout.flush()
        _, status, usage = os.wait4(make.pid, 0)
    seconds, cpu_seconds = time.monotonic() - start, usage.ru_utime + usage.ru_stime
    tests = {
        f"{case.get('classname')}::{case.get('name')}": float(case.get("time", 0))
        for case in (ElementTree.parse(report).iter("testcase") if report.exists() else ())
        if case.find("skipped") is None
    }
    return Run(name, status == 0 and bool(tests), seconds, cpu_seconds, tests)


def minutes(seconds: float) -> str:
    return f"{int(seconds) // 60}:{int(seconds) % 60:02}"


def summarize(runs: list[Run], skipped: dict[str, str]) -> int:
    """Print the slowest tests and the durations, and return the exit code."""
    tests = sorted([(seconds, name) for run in runs for name, seconds in run.tests.items()])
    print("\nslowest tests")
    for seconds, name in reversed(tests[-SLOWEST_TESTS:]):
        print(f"{minutes(seconds):>7}  {name[:110]}")
    print(f"\n{'time':>7}{'CPU':>7}  suite")
    for run in runs:
        verdict = "passed" if run.passed else "FAILED"
        times = f"{minutes(run.seconds):>7}{minutes(run.cpu_seconds):>7}"
        print(f"{times}  {run.name}: {verdict}, {len(run.tests)} tests{run.note}")
    for name, commit in skipped.items():
        print(f"{'':>14}  {name}: skipped, passed at {commit}")
    return int(not all(run.passed for run in runs))


# --- CI ------------------------------------------------------------------------------------------


def run_ci() -> int:
    commit = clean_commit()
    files = files_of(commit) if commit else {}
    records = {name: RECORDS / "suites" / f"{name}-{key_of(name, files)}" for name in SUITES}
    del records[QUICK]
    if not commit:
        print("The tree is no clean commit: all suites run, and none is recorded.", flush=True)
    may_skip = commit and os.environ.get("ENGINE_CI_ALL", "0") == "0"
    skipped = {name: one.read_text() for name, one in records.items() if may_skip and one.exists()}
    waiting = [name for name in records if name not in skipped]

    def run_and_record(name: str) -> Run:
        listing, reached = REPORTS / f"{name}.reach", REPORTS / f"{name}.reach.reached"
        unlisted = [path for path in files if not can_reach(name, path)]
        listing.write_text("\n".join([f"{ROOT}/", *unlisted]))
        reached.write_text("")
        guard = {"SUITE_REACH": str(listing), "SUITE_GUARD": str(ROOT / ".ci/reach_guard.py")}
        run = run_suite(name, name, alone=len(waiting) == 1, **guard)
        if lines := reached.read_text().splitlines():
            path, _, module = lines[0].rpartition(" ")
            note = f"; not recorded, since {module} uses {path}: list it in tests/shared/suites.py"
            run = run._replace(note=note)
        if not run.passed or lines:
            records[name].unlink(missing_ok=True)
        elif commit and clean_commit() == commit:
            write_record(records[name], commit)
        return run

    runs = [run_suite(QUICK, QUICK, alone=True)]  # before the extras, which it must not need
    if waiting and runs[0].passed:
        subprocess.run(["make", "test-setup"], cwd=ROOT, check=True)
        Path(sysconfig.get_path("purelib"), "suite_reach.pth").write_text(GUARD_LINE)
        with ThreadPoolExecutor(2) as pool:  # one suite alone would leave cores idle at its end
            runs += pool.map(run_and_record, waiting)
    return summarize(runs, skipped)


# --- the soak ------------------------------------------------------------------------------------


def soak_slices() -> dict[str, tuple[str, str, str]]:
    """Return the suite, the flags of pytest and the dose of each slice."""
    slices = {}
    for name, suite in SUITES.items():
        kinds = [(name, suite.soak_slices, "-m 'not real_timeouts' " if suite.timed_slices else "")]
        kinds.append((f"{name}-timed", suite.timed_slices, "-m real_timeouts "))
        for kind, count, marks in kinds:
            for part in range(1, count + 1):
                flags = f"{marks}--part {part}/{count}"
                slices[f"{kind}-{part}" if count > 1 else kind] = name, flags, "full"
        if suite.has_processes:
            slices[f"{name}-stalls"] = name, "--stalls", "ci"
    return slices


def last_green(name: str) -> dict[str, str]:
    path = RECORDS / "soak" / name
    return json.loads(path.read_text()) if path.exists() else {}


def run_soak(names: list[str]) -> int:
    slices = soak_slices()
    if names == ["next"]:
        names = [min(slices, key=lambda name: last_green(name).get("time", ""))]
    if unknown := [name for name in names if name not in slices]:
        sys.exit(f"The soak has no slice {unknown[0]}: `make soak-status` lists them.")
    runs = []
    for name in names or slices:
        suite, flags, dose = slices[name]
        seed = os.environ.get("ENGINE_FIRST_SEED") or str(random.randrange(10**4, 10**9))
        print(f"ENGINE_FIRST_SEED={seed} make soak SLICE={name}", flush=True)
        commit = clean_commit()
        run = run_suite(name, suite, flags, alone=True, ENGINE_DOSE=dose, ENGINE_FIRST_SEED=seed)
        note = f", ENGINE_FIRST_SEED={seed}"
        if not commit or clean_commit() != commit or os.environ.get("PYTEST_ARGS"):
            note += "; not recorded, since the tree is not clean or PYTEST_ARGS is set"
        elif run.passed:
            record = {"time": time.strftime("%F %T", time.gmtime()), "commit": commit}
            record |= {"key": key_of(suite, files_of(commit)), "took": minutes(run.seconds)}
            write_record(RECORDS / "soak" / name, json.dumps(record))
        if run.seconds > SLICE_SECONDS:
            note += "; over ten minutes: raise `soak_slices` in tests/shared/suites.py"
        runs.append(run._replace(note=note))
    return summarize(runs, {})


def print_status() -> int:
    """Print when each slice was last green. Return 1 unless all were so with today's code."""
    files = files_of(commit) if (commit := clean_commit()) else {}
    outdated = 0
    for name, (suite, _, _) in soak_slices().items():
        record = last_green(name)
        text = "{time} UTC at {commit}, in {took}".format(**record) if record else "never"
        if record.get("key") != key_of(suite, files):
            outdated += 1
            if record:
                text += "; changed since"
        print(f"{name:<20}{text}")
    print(f"{outdated} slices have not been green with this code." if outdated else "All green.")
    return int(outdated > 0)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["ci"]:
            sys.exit(run_ci())
        case ["soak", *names]:
            sys.exit(run_soak(names))
        case ["status"]:
            sys.exit(print_status())
        case _:
            sys.exit(__doc__)

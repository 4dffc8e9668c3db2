"""Benchmark of the time that `engine crash` takes, as whole commands in alternating rounds.

* For a Python script that saves one file: the time until the verdict, relative to the time of the
  script alone.
* For a script that saves the file many times: the time of the test, relative to that of running as
  many checks one after the other, divided by the number of cores. `xargs -P` with the same checks
  shows how much the cores can really speed them up.
"""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

from harness.system_info import describe, environment
from harness.targets import Target, target_lines, target_values
from harness.workload import engine_command, make_parser, print_computer, save_report, work_folder

SAVE = """\
import json, os, sys
for number in range(int(sys.argv[1])):
    with open("data/state.tmp", "w") as file:
        json.dump({"orders": number}, file)
        if sys.argv[2] == "synced":
            file.flush()
            os.fsync(file.fileno())
    os.replace("data/state.tmp", "data/state.json")
"""
CHECK = shlex.join([sys.executable, "-c", "import json; json.load(open('data/state.json'))"])
SAVES = 50


def timed(work: Path, *command: str, code: int = 0) -> tuple[float, bytes]:
    (work / "data/state.json").unlink(missing_ok=True)
    (work / "data/state.json").write_text("{}")
    began = time.perf_counter()
    done = subprocess.run(command, cwd=work, env=environment(), capture_output=True, check=False)
    if done.returncode != code:
        raise SystemExit(f"{shlex.join(command)}: {(done.stdout + done.stderr).decode()}")
    return time.perf_counter() - began, done.stdout


def one_round(work: Path) -> dict[str, float]:
    crash = [*engine_command(), "crash", "--dir", "data", "--check", CHECK, "--json", "--"]
    figures = {}
    for way, code in (("synced", 0), ("unsynced", 1)):
        script = sys.executable, "save.py", "1", way
        figures[f"{way} script"] = median(timed(work, *script)[0] for _ in range(5))
        figures[f"{way} verdict"] = timed(work, *crash, *script, code=code)[0]
    figures["test"], out = timed(work, *crash, sys.executable, "save.py", str(SAVES), "synced")
    report = json.loads(out)
    checks = f"seq {report['states']} | xargs -n 1 -P $0 sh -c {shlex.quote(CHECK)}"
    figures["checks / cores"] = timed(work, "sh", "-c", checks, "1")[0] / report["workers"]
    figures["xargs -P"] = timed(work, "sh", "-c", checks, str(report["workers"]))[0]
    return figures | {"checking": report["check_seconds"], "states": report["states"]}


def main() -> int:
    options = make_parser(__doc__, rounds=9).parse_args()
    print_computer()
    with work_folder(options.folder, "crash") as work:
        (work / "data").mkdir()
        (work / "save.py").write_text(SAVE)
        rounds = [one_round(work) for _ in range(options.rounds)]
        machine = describe(work)
    for name in rounds[0]:
        print(f"{name:20}{median(one[name] for one in rounds):8.3f}")
    targets = [
        Target(f"{ours} / ({peer})", median(one[ours] / one[peer] for one in rounds), limit, "×")
        for ours, peer, limit in (
            ("synced verdict", "synced script", 20),
            ("unsynced verdict", "unsynced script", 20),
            ("checking", "checks / cores", 1.3),
        )
    ]
    print(f"\n{target_lines(targets)}")
    report = {"goals": target_values(targets), "rounds": rounds}
    save_report(options.folder / "crash.json", machine, report)
    return 0

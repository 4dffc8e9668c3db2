"""`engine chaos -- COMMAND`: verdicts on correct and faulty programs, and the end of a run."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

import psutil
import pytest
from support import ci_or_full, engine, eventually, first_seed, is_running, status_after

from engine.terminal import command_line
from engine.testing.kill_tests.program_run import KINDS, program_faults, program_kinds

pytestmark = [
    pytest.mark.processes,
    pytest.mark.forked_programs(
        "engine_cmd.instruments.chaos", "engine.testing.kill_tests.program_run"
    ),
]

COUNTER = sys.executable, str(Path(__file__).parents[1] / "testing/programs/counter.py")
SEEDS = ci_or_full(range(1), range(20))


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # a failure leaves its evidence there


@contextmanager
def chaos(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Start a run, and kill it after the block."""
    command = [sys.executable, "-m", "engine_cmd.main", "chaos", "--seed", str(first_seed())]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*command, *arguments], **pipes, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("method", "flags", "kinds"),
    [
        (
            "append_once",
            ["--only", ",".join([*KINDS, "resets:clients"])],
            {kind.partition(":")[0] for kind in KINDS},
        ),
        ("add_with_cas", ["--only", "move,kill,resets:clients"], {"move", "kill"}),
        ("set_again", ["--only", "kill:all,lost-reply"], {"kill"}),
    ],
)
def test_correct_program_succeeds(
    method: str, flags: list[str], kinds: set[str], seed: int
) -> None:
    flags = [*flags, "--seed", str(seed), "--fault-seconds", "0.3", "--json"]
    with chaos(*flags, "--", *COUNTER, method) as run:
        missing, lines = set(kinds), []
        while missing and (line := run.stderr.readline()):
            lines += [line] * (" at " not in line)  # without the faults of clients
            if re.search(r"requests meanwhile: [1-9]", line):
                missing.discard(re.search(r" s  ([a-z-]+)", lines[-2])[1])
        out, err = run.communicate()  # the program ends with its stdin
    report = json.loads(out)
    if method == "set_again":
        assert (run.returncode, report["verdict"], report["error"]) == (0, "ok", None), (lines, err)
    else:  # a native client without a timeout hides all these faults
        assert (run.returncode, "did not hide" in report["error"]) == (5, True), (lines, err)
    assert kinds == {one["kind"].partition(":")[0] for one in report["faults"] if one["requests"]}
    assert (report["seed"], report["program_exit_code"]) == (seed, 0)


@pytest.mark.parametrize(
    ("method", "only"),
    [("append_again", "pause:all"), ("incr_again", "kill:all"), ("add_without_lock", "kill")],
)
def test_planted_bug_fails(method: str, only: str, tmp_path: Path) -> None:
    with chaos("--only", only, "--evidence", str(tmp_path / "logs"), "--", *COUNTER, method) as run:
        err, out = run.stderr.read(), run.stdout.read()
        assert run.wait() == 1, err
    assert re.search(r"counted \d+ times, but the total is \d+", err)
    assert out.splitlines()[-3].startswith("failed: the program exited with code 1 at ")
    assert "became leader" in (tmp_path / "logs/replicas.log").read_text()
    command = shlex.join([*COUNTER, method])
    assert out.endswith(f" chaos --only {only} --seed={first_seed()} -- {command}\n")


def test_program_that_no_fault_has_hit_does_not_pass() -> None:
    show = "import os, sys; print(*map(os.getenv, sys.argv[1:]))"
    names = "REDIS_URL", "ENGINE_REDIS_PORT", "ENGINE_REDIS_PORTS", "ENGINE_SEED", "--seed"
    ran = engine("chaos", "--seed", "5", "--", sys.executable, "-c", show, *names)
    assert ran.code == 5, ran
    assert re.match(r"redis://127\.0\.0\.1:(\d+) \1 \1,\d+,\d+ 5 None\n", ran.out)
    assert "or lost lease: it sent no request" in ran.out


ONE_REQUEST = """
import os, sys
from engine.kv.client import Store
from engine.kv.cluster_config import client_endpoints
Store(client_endpoints(os.environ["ENGINE_CLUSTER"])[0], timeout=None).get("key", local=True)
sys.stdin.read()
"""


def test_faults_that_cause_no_error_do_not_count() -> None:
    with chaos("--only", "delay", "--", sys.executable, "-c", ONE_REQUEST) as run:
        assert any("recovered" in line for line in run.stderr)
        out, _ = run.communicate()
    assert run.returncode == 5
    assert out.endswith("or lost lease: let it work longer, or leave out --only\n")


WRITER = """
import os, sys
from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.kv.client import Store
store, unknown = Store(os.environ["ENGINE_CLUSTER"], timeout=eval(sys.argv[1])), 0
while unknown < int(sys.argv[2]):
    try:
        store.put("key\\x1b", "")
    except (ConnectionFailed, OutcomeUnknown) as error:
        unknown += isinstance(error, OutcomeUnknown)
sys.exit(3)
"""


def test_failure_counts_the_errors_and_names_their_faults() -> None:
    ran = engine("chaos", "--only", "lost-reply", "--", sys.executable, "-c", WRITER, None, 3)
    *causes, verdict = ran.out.splitlines()[:3]
    assert verdict.endswith("after 3 unknown outcomes, 0 broken connections and 0 lost leases")
    assert causes == ["unknown outcomes:", "   3 by lost-reply at put 'key\\x1b'"]


def test_requested_fault_that_never_took_place_is_no_pass() -> None:
    writer = sys.executable, "-c", WRITER.replace("sys.exit(3)", ""), None, 1
    ran = engine("chaos", "--only", "lost-reply,end-watch", "--", *writer)
    assert (ran.code, "but it met no end-watch: " in ran.out) == (5, True), ran


def test_stopped_run_reports_its_errors_and_keeps_its_logs(tmp_path: Path) -> None:
    with chaos("--only=lost-reply", "--", sys.executable, "-c", WRITER, "None", "1000000") as run:
        for _ in range(2):  # the second follows the error of the first
            assert any("lost-reply at put" in line for line in run.stderr)
        run.terminate()
        out, _ = run.communicate()
    assert run.returncode == 128 + signal.SIGTERM
    assert re.match(r"unknown outcomes:\n.* by lost-reply .*\nundecided: SIGTERM stopped", out), out
    (log,) = tmp_path.glob("client.chaos-*/replicas.log")
    assert "became leader" in log.read_text()


def test_default_run_has_an_outage_beyond_the_timeout() -> None:
    with chaos("--", sys.executable, "-c", WRITER, "1", "1000000") as run:
        for fault in ("outage:after at put", "lost-reply at put"):  # only once it has given up
            assert any(fault in line for line in run.stderr)
        run.terminate()
        run.communicate()


def test_program_is_killed_only_with_restart() -> None:
    default = set(program_kinds([], sharded=False))
    assert default >= {"lost-reply", "resets:clients", "end-watch", "late-write", "pause-program"}
    added = set(program_kinds([], sharded=False, restart=True)) - default
    assert added == {"kill-program:before", "kill-program:after"}


def test_program_that_kills_itself_is_not_restarted_nor_checked() -> None:
    ran = engine("chaos", "--restart", "--check", "echo checked", "--", "sh", "-c", "kill -9 $$")
    assert (ran.code, ran.out.startswith("failed: the program was ended by signal 9")) == (
        1,
        True,
    ), ran


def test_check_gets_a_healed_store() -> None:
    check = shlex.join([sys.executable, "-c", ONE_REQUEST]) + " && exit 7"
    flags = "--seed", "1", "--only", "kill:all", "--fault-seconds", "600", "--check", check
    with chaos(*flags, "--", "sh", "-c", '"$@" & cat', "sh", *COUNTER, "append_once") as run:
        assert any("kill:all" in line for line in run.stderr)
        out, _ = run.communicate()
    assert (run.returncode, "the check exited with code 7" in out) == (1, True), out
    assert command_line(["--check", check]) in out


def test_check_that_cannot_run_is_no_verdict() -> None:
    ran = engine("chaos", "--check", "./absent", "--", "true")
    assert (ran.code, "The shell cannot run --check './absent'" in ran.err) == (2, True), ran


def test_run_with_only_quiet_says_that_it_has_no_faults() -> None:
    ran = engine("chaos", "--only", "quiet", "--", "true")
    assert (ran.code, "add another kind to --only" in ran.out) == (5, True), ran


def test_missing_interpreter_of_a_script_is_named(tmp_path: Path) -> None:
    (tmp_path / "app").write_text("#!/absent/python -u\n")
    (tmp_path / "app").chmod(0o755)
    ran = engine("chaos", "--", "./app", cwd=tmp_path)
    assert (ran.code, "interpreter '/absent/python' does not exist" in ran.err) == (3, True), ran


FAMILY = """
import os, signal, subprocess, sys
signal.signal(signal.SIGINT, lambda *_: print("interrupted", flush=True))
signal.signal(signal.SIGTERM, lambda *_: sys.exit(print("interrupted", flush=True)))
subprocess.run(["sh", "-c", "sleep 600 &"], start_new_session=True)  # a daemon
subprocess.Popen(["sleep", "600"])
print(os.environ["ENGINE_CLUSTER"], flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL, 0])
def test_no_process_of_the_program_outlives_the_run(number: int) -> None:
    with chaos("--", sys.executable, "-c", FAMILY) as run:
        folder = run.stdout.readline().strip()
        processes = psutil.Process(run.pid).children(recursive=True)
        assert len(processes) == 8  # keeper, proxy, three replicas, and the program with two
        if number:
            run.send_signal(number)
        else:
            run.stdin.close()
        code = run.wait()
        if number == signal.SIGKILL:
            eventually(lambda: not is_running(processes[0]))
        else:
            assert code == (status_after(number) if number else 5)
            assert ("interrupted" in run.stdout.read()) == bool(number)
        assert not any(map(is_running, processes))
        assert not os.path.exists(folder)


def test_program_is_not_blamed_for_the_end_of_the_store() -> None:
    with chaos("--", "sh", "-c", "echo started; exec cat") as run:
        run.stdout.readline()
        (keeper,) = psutil.Process(run.pid).children()
        keeper.kill()
        assert run.wait() == 70
        assert "There is no verdict" in run.stderr.read()


def test_seed_fixes_the_faults_and_the_first_one_kills_the_leader() -> None:
    def faults(seed: int) -> list:
        return list(islice(program_faults(seed, program_kinds([], sharded=False), 1), 30))

    assert faults(1) == faults(1) != faults(2)
    assert faults(1)[0].kind == faults(2)[0].kind == "kill:leader"


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["sh", "app.py"], 2, "put -- in front of a command: engine chaos -- sh"),
        (["--"], 2, "No command follows --"),
        (["--", "app.py"], 3, "'app.py' is not an executable file, nor a program in PATH"),
        (["--", "./app.py", "--json"], 3, "give its interpreter first"),
        (["--only", "power-loss", "--", "true"], 2, "'power-loss' is no fault for a command"),
        (["--only", "foo", "--", "true"], 2, "'foo' is no fault for a command: use kill, pause,"),
        (["--only", "resets:all", "--", "true"], 2, "is no fault for a command"),
        (["--only", "kill-program", "--", "true"], 2, "add --restart"),
        (["--check", " ", "--", "true"], 2, "--check is empty"),
        (
            ["--check", "true", "--evidence", "new"],
            2,
            "--check is only valid in `engine chaos -- COMMAND`",
        ),
        (
            ["--restart", "--evidence", "new"],
            2,
            "--restart is only valid in `engine chaos -- COMMAND`",
        ),
        (["--plan", "app.py", "--", "true"], 2, "--plan is only valid in `engine chaos` and"),
        (["--replicas", "2", "--", "true"], 2, "3, 5 or 7 replicas, not 2"),
        (["--evidence", ".", "--", "true"], 6, ". is not empty"),
        (["--fault-seconds", "0", "--", "true"], 2, "not a number from 0.1 to 600"),
        (
            ["--fault-seconds", "2", "--evidence", "new"],
            2,
            "only valid in `engine chaos -- COMMAND`",
        ),
    ],
)
def test_wrong_argument_gets_one_sentence(
    arguments: list[str], code: int, message: str, tmp_path: Path
) -> None:
    (tmp_path / "app.py").touch()
    ran = engine("chaos", *arguments, cwd=tmp_path)
    assert (ran.code, ran.out, ran.err.count("\n")) == (code, "", 1), ran
    assert message in ran.err
    assert os.listdir(tmp_path) == ["app.py"]

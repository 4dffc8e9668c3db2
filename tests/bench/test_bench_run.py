"""`engine bench run` as a user runs it. No test depends on a speed."""

import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from support import WATCHDOG, engine, eventually, is_running, status_after

from engine.bench import conflicts, rounds, schedule
from engine.bench.critical_path import ThreadSampler
from engine.bench.stopwatch import TreeSampler, measure
from engine.runtime.system import can_watch_threads, usable_cores
from engine_cmd.main import main

pytestmark = [
    pytest.mark.forked_programs("engine_cmd.instruments.bench", "engine.bench.command_benchmark"),
    pytest.mark.skipif(not can_watch_threads() or usable_cores() < 2, reason="needs duets"),
]
IN_DUET = '[ "$(env -i nproc)" = 1 ]'
UNDECIDED = 5


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """The user's folder, as the current one."""
    for name in ("user", "tmp dir"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "user")
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp dir"))
    yield tmp_path / "user"
    assert not os.listdir(tmp_path / "tmp dir")


def bench(*arguments, code=0, count=1):
    ran = engine("bench", "run", *arguments, f"--rounds={count}", "--json", "--no-html")
    assert ran.code == code, ran.out + ran.err
    return json.loads(ran.out)


def python(code):
    return shlex.join([sys.executable, "-IS", "-c", code])


def test_whole_tree_is_measured(folder):
    (folder / "in").write_bytes(bytes(20_000_000))
    burn = python("import time\nm = b'x' * 10**8\nwhile time.process_time() < 0.2: pass")
    result = bench(f"{burn} & {burn}; wait; dd if=in of={{dir}}/out bs=1M", "--input=in")
    figures = {key: one["median"] for key, one in result["cases"][0]["metrics"].items()}
    assert figures["cpu_seconds"] > 0.39
    assert figures["memory_mb"] >= figures["largest_mb"] > 100
    assert (figures["read_mb"], figures["written_mb"]) == pytest.approx((20, 20), abs=1)
    assert figures["mb_per_second"] == pytest.approx(20 / figures["seconds"])
    assert os.listdir() == ["in"]


def test_each_run_has_its_preparation_and_an_empty_folder(folder):
    prepare = '[ -z "$(ls {dir})" ]; mkdir -p {dir}/a/b; echo text > {dir}/in 2> /dev/null'
    command = 'dir=x; [ ${dir} = x ]; rm "$ENGINE_BENCH_DIR/in"; mkdir -m 0 {dir}/closed'
    result = bench(command, command, "--prepare", prepare, "--input={dir}/in", code=UNDECIDED)
    assert (result["comparison"]["method"], result["settings"]["bytes"]) == ("duet", 5)


def test_duet_runs_all_commands_at_once_on_one_core(folder):
    def meeting(name):
        wait = "until [ -s a -a -s b -a -s c ]; do sleep 0.01; done"
        return f"if {IN_DUET}; then grep Cpus_allowed: /proc/self/status > {name}; {wait}; fi"

    comparison = bench(*map(meeting, "abc"), code=UNDECIDED)["comparison"]
    assert (comparison["method"], *comparison["verdicts"]) == ("duet", "B", "C")
    assert len({(folder / name).read_text() for name in "abc"}) == 1


def test_each_command_is_compared_with_the_first():
    small, large = python("pass"), python("b'x' * 10**8")
    burn = python("import time\nwhile time.process_time() < 0.2: pass")
    comparison = bench(small, burn, large, count=3, code=1)["comparison"]
    assert comparison["verdicts"]["C"]["memory"] == "worse"
    cpu = comparison["changes"][0]
    assert (cpu["case"], cpu["metric"], cpu["after"] > 0.19) == ("B", "cpu_seconds", True)


def test_command_that_only_waits_longer_is_never_ok():
    ran = engine("bench", "run", "sleep 0.1", "sleep 0.4", "--rounds=3", "--json")
    assert json.loads(ran.out)["comparison"]["verdicts"]["B"]["elapsed"] != "ok"
    assert ran.code in (1, UNDECIDED)


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ("'echo oh >&2; exit 3'", 70, "exit code 3 in the warm-up (A): oh; "),
        ("true 'cat missing | wc'", 70, "missing"),
        ("true missing.txt", 70, "in one pair of quotes"),
        ("'false; true'", 70, "exit code 1"),
        ("'kill -9 $$'", 70, "signal 9"),
        ("'mkdir once'", 70, "in the round 1 of 5 (A)"),
        ("'yes | head -1 && touch never'", 70, "set +o pipefail"),
        ("true --prepare false", 70, "in the preparation (A)"),
        ("true --input missing", 3, "--input missing does not exist"),
        ("true --input /dev/stdin", 2, "only once"),
        ("' '", 2, "is empty"),
        ("if", 70, "syntax error"),
        ("true --threshold 3", 2, "give two commands"),
        ("true --judge cpu", 2, "give two commands"),
        ("true true --judge disk", 2, "not one of cpu, elapsed, memory"),
        ("true --build make", 2, "--build is for a revision"),
        ("true true --against main", 2, "give only one"),
        ("true --against main", 2, "not a git repository"),
        ("true true --name a", 2, "a different --name"),
        ("true --prepare a --prepare b", 2, "once for each"),
        ("true --parameter n=1,2", 2, "write {n} where"),
        ("true --parameter 1,2", 2, "not a name with values"),
    ],
)
def test_failure_is_one_sentence_and_no_result(arguments, code, text):
    ran = engine("bench", "run", *shlex.split(arguments))
    assert (ran.code, ran.out) == (code, "")
    assert text in ran.err.splitlines()[-1]
    assert not os.path.exists("bench-run.html")


def test_short_command_gets_more_rounds_and_its_minimum(monkeypatch, capsys):
    monkeypatch.setattr(schedule, "PLAIN_SECONDS", WATCHDOG)
    monkeypatch.setattr(schedule, "LOOKS", (60,))
    assert main(["bench", "run", "true", "--json", "--scratch=."]) == 0
    result = json.loads(capsys.readouterr().out)
    metrics = result["cases"][0]["metrics"]
    assert len(metrics["seconds"]["samples"]) == 60
    assert metrics["min_seconds"]["median"] == min(metrics["seconds"]["samples"])
    assert metrics["largest_mb"]["is_bound"]
    assert "the fastest of 60 runs took" in result["findings"][0]


def test_start_of_the_shell_is_left_out(folder, monkeypatch):
    (folder / "start").write_text("while ((i++ < 100000)); do :; done")
    inside = bench(". ./start")["cases"][0]["metrics"]["cpu_seconds"]["median"]
    monkeypatch.setenv("BASH_ENV", str(folder / "start"))
    assert bench("true")["cases"][0]["metrics"]["cpu_seconds"]["median"] < inside / 10


def test_only_the_chosen_figures_decide():
    commands = python("pass"), python("b'x' * 10**8")
    assert bench(*commands, "--judge=memory", count=2, code=1)["comparison"]["verdict"] == "worse"
    flags = "--judge=memory", "--rounds=2", "--no-html"
    ran = engine("bench", "run", "true", "sleep 0.2", *flags)
    assert (ran.code, "not judged" in ran.out) == (0, True)
    assert ran.out.splitlines()[1].startswith(
        "ok: nothing is worse by more than the threshold, judging only memory"
    )


def test_pipeline_may_end_with_head():
    assert bench("yes ';' | head -1")["cases"]


@pytest.mark.parametrize(
    ("other", "what"), [("echo b", "the standard output"), ("echo a | tee {dir}/f", "{dir}/f")]
)
def test_different_outputs_come_first_and_fail(other, what):
    ran = engine("bench", "run", "echo a", other, "--same-output", "--rounds=1")
    assert ran.code == 1
    assert ran.out.startswith(f"The outputs are not equal: {what} differs")


def test_check_of_outputs_that_do_not_exist_is_no_success():
    assert bench("true", "--same-output", code=UNDECIDED)["outputs_equal"] is None


def test_ignored_failure_and_reused_result_get_warnings():
    burn = python("import time\nwhile time.process_time() < 0.3: pass")
    warnings = bench(f"[ -e built ] || {burn} > built; cat missing & wait")["warnings"]
    assert "remove those with --prepare" in warnings[-2]
    assert "stderr ends with: cat: missing" in warnings[-1]


def test_series_says_that_memory_grows_faster_than_linearly():
    result = bench(python("b'x' * {n}**2 * 10**7"), "--parameter=n=1,2,4", count=3)
    assert [case["name"] for case in result["cases"]] == ["n=1, A", "n=2, A", "n=4, A"]
    assert result["growth"][-1]["verdict"] == "superlinear"
    assert "memory." in result["findings"][0].partition("Faster than linear")[2]


def test_markdown_keeps_commands_as_text_and_results_compare():
    command = "true | true # <b> `x` [a](http://b) \x1b\n"
    out = engine("bench", "run", command, "--rounds=1", "--markdown").out
    assert r"| A | true \| true \# \<b\> \`x\` \[a\](http\://b) \\x1b\\n |" in out.splitlines()
    assert out.startswith("A takes ")
    assert "|  | seconds | min s |" in out
    Path("a.json").write_text(json.dumps(bench("true")))
    assert "\n| A | CPU s | " in engine("bench", "compare", "a.json", "a.json", "--markdown").out


# --- commands that cannot run at once ------------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [
        ("echo a > out", "echo b > out", "share the file"),
        ("echo a > ../out", "cat ../out", "share the file"),
        ("flock 9 9< ..", "flock 9 9< ..", "share the file"),
        ("mkdir ../d; rm -r ../d", "cat ../d/file || true", "share the file"),
        ("true", f"if {IN_DUET}; then exit 9; fi", "a duet failed"),
        ("env -i nproc", "env -i nproc", "differs between the warm-up (A) and the duet"),
    ],
)
def test_conflict_leads_to_turns(first, second, reason):
    flags = ["--same-output"] if "differs" in reason else []
    result = bench(first, second, *flags, code=UNDECIDED)
    assert result["comparison"]["method"] == "turns"
    assert any(reason in text and "cannot see" in text for text in result["findings"])


def test_preparation_that_switches_the_version_never_measures_one_twice(folder):
    for name, size in (("old", 1), ("new", 10**8)):
        (folder / name).write_text(f"b'x' * {size}")
    command = f"{sys.executable} -IS ../current"
    switches = [f"--prepare=cp {name} ../current" for name in ("old", "new")]
    comparison = bench(command, command, *switches, "--judge=memory", count=3, code=1)["comparison"]
    assert comparison["reason"] == f"the preparation of A changes the file {folder.parent}/current"


@pytest.mark.parametrize("in_preparation", [False, True])
@pytest.mark.parametrize("family", ["AF_INET", "AF_UNIX"])
@pytest.mark.parametrize("kind", ["SOCK_STREAM", "SOCK_DGRAM"])
def test_brief_use_of_a_server_leads_to_turns(family, kind, in_preparation):
    with socket.socket(getattr(socket, family), getattr(socket, kind)) as server:
        server.bind(("127.0.0.1", 0) if family == "AF_INET" else "../socket")
        use = "sendto(b'x', "
        if kind == "SOCK_STREAM":
            server.listen(8)
            use = "connect("
        client = python(
            f"from socket import *; socket({family}, {kind}).{use}{server.getsockname()!r})"
        )
        arguments = ["true", f"--prepare={client}"] if in_preparation else [client]
        reason = bench("true", *arguments, code=UNDECIDED)["comparison"]["reason"]
    assert "uses a server that it did not start" in reason


def test_own_server_allows_duets_unless_both_need_its_port():
    code = "from socket import *; s = create_server({}, reuse_port=True)\n"
    code += "socket().connect(s.getsockname())"
    anywhere = python(code.format(("127.0.0.1", 0)))
    assert bench(anywhere, anywhere, code=UNDECIDED)["comparison"]["method"] == "duet"
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reserved.bind(("127.0.0.1", 0))
        fixed, port = python(code.format(reserved.getsockname())), reserved.getsockname()[1]
        reason = bench(fixed, fixed, code=UNDECIDED)["comparison"]["reason"]
    assert reason == f"A and B share the port {port}"


def test_log_byte_code_and_temporary_files_are_not_shared(folder):
    code = "import ctypes, os, tempfile; tempfile.TemporaryFile()\n"
    code += "os.fchmod(ctypes.CDLL(None).memfd_create(b'a', 0), 0o600)"
    (folder / "module.py").write_text(code)
    command = f"echo > /dev/stderr; env -i {sys.executable} -Sc 'import module' > /dev/null"
    arguments = "bench", "run", command, command, "--rounds=1"
    with open("log", "w") as log:
        subprocess.run(
            [sys.executable, "-m", "engine_cmd.main", *arguments],
            stdout=log,
            stderr=log,
            check=False,
        )
    assert "Method: duets" in Path("log").read_text()
    assert (folder / "__pycache__").exists()


def test_command_that_fails_under_the_tracer_runs_in_turns():
    debugger = python("import ctypes, os; os._exit(-ctypes.CDLL(None).ptrace(0, 0, 0, 0))")
    reason = bench("true", debugger, code=UNDECIDED)["comparison"]["reason"]
    assert reason == "the files of B cannot be seen (it traces processes itself)"


def reason_in_this_process(capsys, *commands):
    assert main(["bench", "run", *commands, "--rounds=1", "--json", "--scratch=."]) == UNDECIDED
    return json.loads(capsys.readouterr().out)["comparison"]["reason"]


def test_commands_that_fill_the_memory_run_in_turns(monkeypatch, capsys):
    monkeypatch.setattr(conflicts, "available_memory", lambda: 150_000_000)
    command = python("b'x' * 10**8")
    assert "of 150" in reason_in_this_process(capsys, command, command)


def test_duet_that_hangs_leads_to_turns(monkeypatch, capsys):
    monkeypatch.setattr(rounds, "HANG_SECONDS", 0.1)
    hanging = f"if {IN_DUET}; then sleep 600; fi"
    assert "has not ended" in reason_in_this_process(capsys, "true", hanging)


def watch_until(code, watch, is_seen):
    """Run Python code that then waits, until the watch has seen what it should."""

    def step(launcher):
        watch(launcher)
        if is_seen():
            launcher.terminate()
            return WATCHDOG
        return 0.01

    command = [sys.executable, "-c", f"{code}\nimport signal; signal.pause()"]
    return measure(command, Path.cwd(), os.environ, watch=step)


# --- samples -------------------------------------------------------------------------------------

BUSY_CHILD = "import os\nif not os.fork():\n    while True: pass"


def test_each_process_is_sampled():
    sampler = TreeSampler()

    def child_has_worked():
        return any(one.cpu > 0.3 for one in sampler.samples[-1].processes[1:])

    watch_until(BUSY_CHILD, sampler, child_has_worked)
    sample = next(one for one in sampler.samples if len(one.processes) == 2)
    assert sample.resident == sum(one.resident for one in sample.processes) > 0


@pytest.mark.parametrize(
    ("wait", "has_waiter"),
    [
        ("time.sleep(600)", True),
        ("Event().wait(600)", True),
        ("Event().wait()", False),
        ("os.wait()", False),
    ],
)
def test_wait_for_a_timer_is_told_from_one_for_a_thread(wait, has_waiter):
    sampler = ThreadSampler(in_duet=False)

    def beside_the_child():
        """A path of four parts has the launcher, the parent, the child and its thread."""
        return [one for one in sampler._samples if [*map(len, one.threads)] == [4]]

    code = f"import time\nfrom threading import Event\n{BUSY_CHILD}\n{wait}"
    watch_until(code, sampler, lambda: len(beside_the_child()) >= 20 and sampler._waiters)
    assert beside_the_child()[-1].has_waiter == has_waiter


# --- signals -------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_signal_in_a_duet_leaves_no_process(folder, tmp_path, number):
    def stuck_in_round_2(name):
        stuck = f"setsid sleep 600 & sleep 600 & touch {name}2; wait"
        return f"if {IN_DUET}; then if [ -e {name}1 ]; then {stuck}; fi; touch {name}1; fi"

    command = [
        sys.executable,
        "-m",
        "engine_cmd.main",
        "bench",
        "run",
        *map(stuck_in_round_2, "ab"),
    ]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, process_group=0, **pipes) as process:
        try:
            eventually(lambda: len(list(folder.glob("?2"))) == 2)
            children = psutil.Process(process.pid).children(recursive=True)
            os.killpg(process.pid, number)
            out, err = process.communicate()
        finally:
            process.kill()
    assert len(children) >= 8
    assert "Traceback" not in err
    eventually(lambda: not any(map(is_running, children)))
    if number == signal.SIGKILL:
        shutil.rmtree(*(tmp_path / "tmp dir").glob(".engine-result-*"))
    else:
        assert process.returncode == status_after(number)
        assert "\n2 commands, 1 round\n" in out
        assert "Interrupted: the figures are from 1 finished round." in err

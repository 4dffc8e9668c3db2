"""Replicated classes on real processes, from Python and from the shell."""

import asyncio
import json
import os
import pickle
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import psutil
import pytest
from code_rules import ROOT
from documented_examples import blocks_of, matches, printed
from kv.processes.test_cluster_file_replicas import free_address
from store_checks import check_exit, statuses_of, stopped_and_checked, stores_checked  # noqa: F401
from support import WATCHDOG, engine, eventually, import_or_skip, is_running, run

from engine.errors import ConnectionFailed, EngineError, RefusedError, UsageError
from engine.kv.admin import backup
from engine.kv.admin.cluster_control import current_leader
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.admin.supervisor_record import read_record
from engine.kv.client import Store
from engine.replicated import MethodFailed, Replicas, command, connect, connect_async
from engine.replicated.definition import load_class
from engine.replicated.outside_state import OutsideState
from engine.storage.result_file import ResultFile

CLASSES = Path(__file__).with_name("example_classes.py")
examples = sys.modules[load_class(f"{CLASSES}:Box").cls.__module__]


def kill_leader(folder):
    def leader():
        found = statuses_of(folder)
        return len(found) == 3 and found.get(current_leader(found))

    os.kill(eventually(leader).pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def box_folder(tmp_path_factory):
    """Start replicas in a thread that ends at once; none of them may exit during the tests."""
    folder = tmp_path_factory.mktemp("box")
    with ThreadPoolExecutor(1) as pool:
        replicas = pool.submit(Replicas(examples.Box, folder).start).result()
    with closing(replicas), stopped_and_checked(folder) as path:
        yield path


@pytest.fixture
def box(box_folder):
    with connect(examples.Box, box_folder, timeout=WATCHDOG) as client:
        yield client


def test_killed_supervisor_is_restarted(tmp_path):
    with (
        Replicas(examples.Counter, tmp_path, 1),
        connect(examples.Counter, str(tmp_path), timeout=WATCHDOG) as counter,
    ):
        counter.add()
        supervisor = psutil.Process(read_record(str(tmp_path)).pid)
        (replica,) = supervisor.children()
        supervisor.kill()
        eventually(lambda: not is_running(replica))
        assert counter.get() == 1


def test_values_arrive_with_their_types(box):
    value = {(1, 2): [{3}, 1 << 70, Decimal("0.10"), datetime(2030, 1, 1), examples.Point(1, 2)]}
    assert repr(box.put(frozenset("a"), value=value)) == repr(value)
    assert repr(box.get(frozenset("a"))) == repr(value)
    with pytest.raises(UsageError, match=r"^An argument of Box\.put has a value of type object"):
        box.put("a", object())
    with pytest.raises(RefusedError, match=r"it has 2,097,\d+ bytes, and the limit is 1,572,864"):
        box.put("a", bytes(2 << 20))
    with pytest.raises(AttributeError, match="Box has no command or query 'items'"):
        box.items()


def test_scalars_of_numpy_arrive_as_those_of_python(box):
    numpy = import_or_skip("numpy", "test-extras")
    inner = {numpy.uint64(2**64 - 1): (numpy.float32(0.5), {numpy.int8(1)}, numpy.str_("a"))}
    box.put(numpy.int64(7), value=[numpy.float64(1.5), numpy.True_, inner])
    assert repr(box.get(numpy.int32(7))) == repr([1.5, True, {2**64 - 1: (0.5, {1}, "a")}])
    for value in (numpy.timedelta64(1, "ns"), numpy.longdouble(1), numpy.zeros(1)):
        with pytest.raises(UsageError, match="has a value of type numpy"):
            box.put("a", value)


def test_arrays_and_generators_of_numpy_are_watched(monkeypatch):
    numpy = import_or_skip("numpy", "test-extras")
    values = {
        "strided": numpy.zeros((2, 2))[:, 0],
        "times": numpy.zeros(1, "datetime64[s]"),
        "objects": numpy.zeros(1, object),
        "plain": numpy.zeros(2, complex),
        "scalar": numpy.int64(0),
        "generator": numpy.random.default_rng(1),
        "legacy": numpy.random.RandomState(1),
    }
    for name, value in {**values, "constant": numpy.ones(3), "empty": numpy.ones(0)}.items():
        monkeypatch.setattr(examples, name, value, raising=False)
    outside = OutsideState(load_class(f"{CLASSES}:Box"))
    assert outside.changes() == []
    for name in [*values][:5]:
        vars(examples)[name] += 1
    examples.generator.random(), examples.legacy.random()
    assert outside.changes() == [f"the global variable {name}" for name in values]


def test_data_frames_are_watched(monkeypatch):
    pandas = import_or_skip("pandas", "test-extras")
    values = {
        "numbers": pandas.DataFrame({"a": [1]}),
        "lists": pandas.DataFrame({"a": [[1]]}),
        "series": pandas.Series([1]),
    }
    for name, value in {**values, "constant": pandas.DataFrame({"a": ["b"]})}.items():
        monkeypatch.setattr(examples, name, value, raising=False)
    outside = OutsideState(load_class(f"{CLASSES}:Box"))
    examples.constant["a"].sum()
    assert outside.changes() == []
    examples.numbers.loc[0, "a"] = examples.series[0] = 2
    examples.lists.loc[0, "a"].append(2)
    assert outside.changes() == [f"the global variable {name}" for name in values]


def test_client_and_its_methods_survive_pickle(box, box_folder):
    async def calls():
        async with connect_async(examples.Box, box_folder, timeout=WATCHDOG) as client:
            pending = asyncio.ensure_future(client.put("copied", 2))
            await asyncio.sleep(0)
            async with pickle.loads(pickle.dumps(client)) as twin:
                return await pending, await twin.put("copied", 3)

    with pickle.loads(pickle.dumps(box)) as twin:
        twin.put("copied", 1)
    assert box.get("copied") == pickle.loads(pickle.dumps(box.get))("copied") == 1
    assert asyncio.run(calls()) == (2, 3)


@pytest.mark.parametrize(
    ("how", "kind", "text"),
    [
        ("key", KeyError, r"'key'\nraised by Box.fail at example_classes.py:\d+"),
        ("own", examples.Overdrawn, "ann lacks 5"),
        ("file", FileNotFoundError, "No such file: 'rates.csv'"),
        ("exit", MethodFailed, r"Box.fail raised SystemExit\('3'\)"),
        ("interrupt", MethodFailed, "KeyboardInterrupt"),
        ("recursion", RecursionError, "recursion"),
        ("result", MethodFailed, "The result of Box.fail has a value of type object"),
        ("large", MethodFailed, "The result of Box.fail is too large"),
    ],
)
def test_exception_is_the_result_and_earlier_changes_stay(box, box_folder, how, kind, text):
    with pytest.raises(kind, match=text) as caught:
        box.fail(how)
    assert how != "own" or caught.value.missing == 5
    assert box.get("before") == how
    assert any(f"failing: {how}\n" in log.read_text() for log in Path(box_folder).glob("?.log"))


def test_batch_keeps_its_order_with_errors_large_results_and_a_cancelled_task(box_folder):
    async def calls():
        async with connect_async(examples.Box, box_folder, timeout=WATCHDOG) as box:
            cancelled = asyncio.ensure_future(box.put("other", 0))
            asyncio.get_running_loop().call_soon(cancelled.cancel)
            large = [box.pad(700_000) for _ in range(20)]
            batch = box.put("order", 1), box.fail("key"), *large, box.put("order", 2)
            results = await asyncio.gather(*batch, return_exceptions=True)
            return results, await asyncio.gather(box.get("order"), box.get("pads"))

    (first, error, *pads, last), state = asyncio.run(calls())
    assert (first, type(error), last, state) == (1, KeyError, 2, [2, 20])
    assert pads == [bytes(700_000)] * 20


def test_clients_of_a_store_or_of_another_class_are_refused(box_folder):
    with Store(box_folder, timeout=WATCHDOG) as store:
        for request in (lambda: store.put("a", "b"), lambda: store.get("a")):
            with pytest.raises(RefusedError, match="the replicated class Box, which has no keys"):
                request()
    with connect(examples.Counter, box_folder, timeout=WATCHDOG) as counter:
        for request in (counter.add, counter.get):
            with pytest.raises(RefusedError, match=r"replicas have no \w+ Counter\."):
                request()


def test_shell_calls_take_literals_and_keywords(box_folder):
    def call(*words):
        return engine("raft", "call", f"{CLASSES}:Box", *words, "--cluster", box_folder)

    assert call("put", "a=b", "value=(1, {2})") == (0, "(1, {2})\n", "")
    assert json.loads(call("get", "a=b", "--json").out)["result"]["$python"] == "(1, {2})"
    assert call("echo", "007", "1.50", "HIGH", "1", "account={'balance': 0.10}").out == (
        "('007', Decimal('1.50'), (<Priority.HIGH: 2>, <Priority.LOW: 1>), "
        "Account(balance=Decimal('0.10'), tags=set()))\n"
    )
    for words, code, text in (
        (["echo", "7", "much"], 2, "'much' is no decimal.Decimal, which amount of Box.echo"),
        (["fail", "repr"], 1, "the repr of its result failed at example_classes.py:"),
        (["fail", "key"], 1, "KeyError('key') was raised by Box.fail"),
        (["put", "a"], 2, "missing a required argument"),
        (["putt"], 2, "has no command or query 'putt'"),
    ):
        ran = call(*words)
        assert (ran.code, ran.out, ran.err.count("\n")) == (code, "", 1)
        assert text in ran.err


def test_wrong_argument_gets_one_sentence(tmp_path, box_folder):
    for attempt, text in (
        (lambda: connect(examples.Box, box_folder, timeout="3"), "number of seconds"),
        (lambda: connect_async(examples.Box, None), "None is no cluster"),
        (lambda: connect(examples.Box, tmp_path / "missing"), "engine raft up"),
        (lambda: Replicas(examples.Box, tmp_path, 2.0), "`replicas` must be an integer"),
        (lambda: Replicas(examples.Box, tmp_path, election_timeout=0), "0.05 to 600 seconds"),
        (lambda: Replicas(examples.Box, None), "None is no folder"),
    ):
        with pytest.raises(EngineError, match=text):
            attempt()
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/stock.py").write_text("from .models import Item")
    for words, text in (
        (["chaos", "shop/stock.py:Stock"], "name the class as shop.stock:Stock."),
        (["raft", "up", f"{CLASSES}:Box", "--dir", "shop"], "other files, such as stock.py"),
        (["raft", "submit", "a", "--cluster", box_folder], "engine raft call"),
    ):
        ran = engine(*words, cwd=tmp_path)
        assert (text in ran.err, ran.err.count("\n")) == (True, 1), ran.err
    assert os.listdir(tmp_path / "shop") == ["stock.py"]


def test_commands_take_effect_once_while_leaders_are_killed(tmp_path):
    results, is_done = [], False

    async def add(counter):
        while not is_done:
            results.append(total := await counter.add(1))
            assert await counter.get() >= total

    def add_in_thread():
        with connect(examples.Counter, str(tmp_path), timeout=WATCHDOG) as counter:
            while not is_done:
                results.append(counter.add(1))

    def kill_leaders():
        nonlocal is_done
        try:
            for kills in (1, 1, 0):
                wanted = len(results) + 100
                eventually(lambda wanted=wanted: len(results) > wanted)
                if kills:
                    kill_leader(tmp_path)
        finally:
            is_done = True

    async def main():
        async with (
            Replicas(examples.Counter, tmp_path),
            connect_async(examples.Counter, str(tmp_path), timeout=WATCHDOG) as counter,
        ):
            threads = map(asyncio.to_thread, (add_in_thread, kill_leaders))
            await asyncio.gather(*threads, *[add(counter) for _ in range(16)])
            return await counter.get()

    total = asyncio.run(main())
    assert sorted(results) == list(range(1, total + 1))

    async def without_replicas():
        async with connect_async(examples.Counter, str(tmp_path), timeout=0.05) as counter:
            return await asyncio.gather(counter.add(), counter.add(), return_exceptions=True)

    assert [type(error) for error in asyncio.run(without_replicas())] == [ConnectionFailed] * 2


def test_clock_halts_the_group_until_a_corrected_class_takes_over(tmp_path):
    def refusal():
        with connect(examples.WithClock, str(tmp_path), timeout=WATCHDOG) as client:
            try:
                client.get()
            except RefusedError as error:
                return str(error)

    def halted():
        return [dict(status.figures)["halted"] for status in statuses_of(tmp_path).values()]

    with Replicas(examples.WithClock, tmp_path):
        with connect(examples.WithClock, str(tmp_path), timeout=WATCHDOG) as client:
            client.add()
            client.touch()
        assert "halted: touch (command 3) left different objects" in eventually(refusal)
        # A replica that has not seen the halt still checks its replay, and would refuse to start.
        eventually(lambda: halted() == [1, 1, 1], "the halt of all replicas")
    with Replicas(examples.WithClock, tmp_path):
        assert "touch (command 3)" in refusal()
        backup.save(
            resolve_cluster(str(tmp_path)),
            ResultFile("FILE", str(tmp_path / "backup")),
            timeout=WATCHDOG,
        )
    backup.restore(str(tmp_path / "backup"), str(new := tmp_path / "new"), 1)
    with (
        Replicas(examples.Counter, new),
        connect(examples.Counter, new, timeout=WATCHDOG) as client,
    ):
        assert client.add() == 2


def test_class_serves_on_a_host_with_keys(tmp_path):
    assert engine("kv", "init", "c", "--hosts", free_address(), cwd=tmp_path).code == 0
    (host,) = (tmp_path / "c").glob("localhost*")
    serve = [sys.executable, "-m", "engine", "kv", "serve", "--dir", str(host)]
    with subprocess.Popen([*serve, "--class", f"{CLASSES}:Counter"]) as replica:
        try:
            with connect(examples.Counter, tmp_path / "c/client", timeout=WATCHDOG) as writer:
                assert writer.add(3) == 3
            with connect(examples.Counter, tmp_path / "c/reader", timeout=WATCHDOG) as reader:
                with pytest.raises(RefusedError, match="read"):
                    reader.add(1)
                assert reader.get() == 3
        finally:
            replica.terminate()
            check_exit(replica.wait(), "")
    ran = run(serve)
    assert (ran.code, "holds a replicated class" in ran.err.splitlines()[-1]) == (6, True)


def test_snapshots_are_automatic_and_a_changed_class_needs_a_new_folder(tmp_path):
    app, source = tmp_path / "app.py", CLASSES.read_text()

    def shell(line):
        return engine(*line.split(), cwd=tmp_path)

    def serve(folder, *lines):
        started = shell(
            f"raft up app:Counter --dir {folder} --replicas 1 --snapshot-bytes 1 --detach"
        )
        assert started.code == 0, started.err
        try:
            outputs = [
                shell(f"{line} --cluster {folder} --timeout {WATCHDOG}").out for line in lines
            ]
            eventually(lambda: statuses_of(tmp_path / folder)[1].snapshot)
            return outputs
        finally:
            assert shell(f"raft down --cluster {folder}").code == 0

    app.write_text(source)
    assert serve("old", "raft call app:Counter add 5") == ["5\n"]
    doubling = "    @command\n    def double(self):\n        self.value *= 2\n\n    @query\n"
    app.write_text(source.replace("    @query\n", doubling, 1))
    lines = "raft call app:Counter double", "raft call app:Counter get", "kv backup backup"
    assert serve("old", *lines)[1] == "10\n"
    changed = source.replace("+= amount\n", "+= amount * self.factor\n", 1)
    app.write_text(changed.replace("self.value = 0", "self.value, self.factor = 0, 100"))
    refused = shell("raft up app.py:Counter --dir old")
    assert (refused.code, refused.err.count("\n")) == (6, 1)
    assert "Counter.__init__, Counter.add, Counter.double is not the one" in refused.err
    (tmp_path / "old/1/class").unlink()  # the snapshot names the code too
    refused = shell("kv serve --dir old/1 --class app.py:Counter")
    assert (refused.code, "Counter.add" in refused.err) == (6, True)
    assert (
        shell("kv restore backup --dir new --replicas 1").out == "engine raft up CLASS --dir new\n"
    )
    assert serve("new", "raft call app:Counter add 1") == ["110\n"]


def test_replay_with_other_results_is_refused_until_the_change_is_undone(tmp_path):
    app, rate = tmp_path / "rated.py", tmp_path / "rate"
    app.write_text(EXAMPLE.replace("+= amount", f"+= amount * int(open({str(rate)!r}).read())"))
    counter_class, folder = load_class(f"{app}:Counter").cls, tmp_path / "data"

    def add(amount):
        with (
            Replicas(counter_class, folder, 1),
            connect(counter_class, folder, timeout=WATCHDOG) as c,
        ):
            return c.add(amount)

    rate.write_text("2")
    assert add(5) == 10
    rate.write_text("3")
    ran = engine("kv", "serve", "--dir", str(folder / "1"), "--class", f"{app}:Counter")
    assert (ran.code, "for its first 2 commands than it gave before" in ran.err) == (6, True)
    rate.write_text("2")
    assert add(0) == 10
    rate.write_text("3")
    (folder / "1/digest").unlink()
    assert add(0) == 15


def test_store_and_class_refuse_each_others_folder(tmp_path, box_folder):
    for verb in (["kv", "up"], ["shards", "up", "--yes"]):
        ran = engine(*verb, "--dir", box_folder)
        assert (ran.code, ran.err.count("\n")) == (6, 1)
        assert "holds a replicated class" in ran.err
    assert engine("kv", "up", "--dir", str(tmp_path), "--replicas", "1", "--detach").code == 0
    try:
        with connect(examples.Counter, str(tmp_path), timeout=WATCHDOG) as counter:
            for request in (counter.add, counter.get):
                with pytest.raises(RefusedError, match="this is a key/value store"):
                    request()
    finally:
        assert engine("kv", "down", "--cluster", str(tmp_path)).code == 0
    with pytest.raises(RefusedError, match="holds a key/value store"):
        Replicas(examples.Counter, tmp_path).start()


def test_class_that_replicas_cannot_import_is_refused(tmp_path):
    class Local:
        @command
        def add(self): ...

    with pytest.raises(UsageError, match="top level of a Python file"):
        Replicas(Local, tmp_path / "data")
    assert not os.listdir(tmp_path)
    (tmp_path / "app.py").write_text(EXAMPLE.replace('__name__ == "__main__"', "True"))
    ran = run([sys.executable, "app.py"], cwd=tmp_path)
    assert 'put that code under `if __name__ == "__main__":`' in ran.err.splitlines()[-1]


def test_replicas_end_with_a_killed_program(tmp_path):
    (tmp_path / "app.py").write_text(EXAMPLE.replace("counter.get())", "flush=True); input()"))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "app.py"], cwd=tmp_path, **pipes) as program:
        try:
            assert program.stdout.readline() == b"5\n"
            children = psutil.Process(program.pid).children(recursive=True)
        finally:
            program.kill()
    assert len(children) == 4
    eventually(lambda: not any(map(is_running, children)))


@pytest.mark.skipif(not (ROOT / "benchmarks").exists(), reason="an sdist has no benchmarks")
def test_benchmark_counts_every_command(tmp_path):
    code = "import sys, store.replicated_counter as c; print(c.measure_engine(sys.argv[1], 64, .2))"
    ran = run([sys.executable, "-c", code, str(tmp_path)], cwd=ROOT / "benchmarks")
    assert ran.code == 0, ran.err
    assert float(ran.out) > 0


BLOCKS = blocks_of(ROOT / "docs/store/library.md")
EXAMPLE = BLOCKS[0][1]


def test_example_of_the_manual_prints_the_documented_output(tmp_path, monkeypatch, capsys):
    assert len(EXAMPLE.splitlines()) <= 20
    monkeypatch.chdir(tmp_path)
    Path("app.py").write_text(EXAMPLE)
    try:
        for line, shown in re.findall(r"^\$ (.+)\n((?:(?!\$ ).*\n)*)", BLOCKS[1][1], re.MULTILINE):
            lines = printed(f"true; {line} 2>/dev/null", capsys)  # in a process of its own
            assert len(lines) == shown.count("\n"), (line, lines)
            assert all(map(matches, lines, shown.splitlines())), (line, lines)
    finally:
        engine("raft", "down", "--cluster", "data")

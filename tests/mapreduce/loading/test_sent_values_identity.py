"""Sent values keep their identity, their sharing and their mappings."""

import json
import sys
from pathlib import Path
from textwrap import dedent
from types import ModuleType

import pytest
import support
from support import import_or_skip

from engine.mapreduce.loading import mapped_arrays
from engine.mapreduce.loading.collector import Collector
from engine.mapreduce.loading.program_state import ProgramState
from engine.mapreduce.loading.shared_objects import BULK_ITEMS_MIN

PROGRAM = """
import json, os
from engine.mapreduce import Job, hook, run
{statements}
class Check(Job):
    @hook
    def setup(self):  # which may change variables
        self.checks = {{{checks}}}
    def map(self, document, line):
        yield json.dumps([text for text, holds in self.checks.items() if not holds]), os.getpid()
((failed, pid),) = run(Check, "in.txt", workers=1, reducers=1, on="spawn")
print(json.dumps([json.loads(failed), pid != os.getpid()]))
{afterwards}
"""


def check(statements, *conditions, helper="", afterwards="", on_worker=True):
    """Assert that the conditions hold in a job, in their order; return the program's stderr."""
    Path("in.txt").write_text("x\n")
    Path("helper.py").write_text(dedent(helper))
    checks = ", ".join(f"{text!r}: {text}" for text in conditions)
    source = PROGRAM.format(statements=dedent(statements), checks=checks, afterwards=afterwards)
    Path("script.py").write_text(source)
    ran = support.run([sys.executable, "script.py"])
    assert ran.code == 0, ran.err
    assert json.loads(ran.out) == [[], on_worker], ran.err
    return ran.err


@pytest.fixture
def numpy():
    return import_or_skip("numpy", "test-extras")


@pytest.mark.parametrize("size", [3, 1500])
def test_sentinels_keep_their_identity(size):
    check(
        f"""
        import functools, math
        S = ["not known", "name", b"no data", bytes(70_000), 0.5, 10**6, 10**30, (1, "a b"),
             ((1,), 2), frozenset("a"), float("nan"), math.nan]
        lists = [[s] * {size} for s in S]
        rows = [[{{"cell": (n, [s])}} for n in range({size})] for s in S]
        keyed = [[{{s: n}} for n in range({size})] for s in S]
        sets = [{{s, *range({size})}} for s in S]
        calls = [functools.partial(print, s) for s in S]
        equal = ["not known ".strip() for n in range({size})]
        def name(): return "name"
        def default(text=S[0]): return text
        """,
        "all(table[-1]['cell'][1][0] is s for table, s in zip(rows, S))",
        "all(items[-1] is s for items, s in zip(lists, S))",
        "all([*table[-1]][0] is s and table[-1][s] for table, s in zip(keyed, S))",
        "all(s in items and id(s) in map(id, items) for items, s in zip(sets, S))",
        "all(call.args[0] is s for call, s in zip(calls, S))",
        "equal[0] is not S[0]",
        "name() is S[1] and default() is S[0]",
    )


def test_very_large_tables_keep_sentinels_and_rows():
    check(
        f"""
        UNKNOWN = "not known"
        rows = [[UNKNOWN] for n in range({BULK_ITEMS_MIN})]
        backwards, gaps = rows[::-1], [float("nan")] * len(rows)
        """,
        "rows[-1] is backwards[0] and rows[-1][0] is UNKNOWN",
        "len(set(gaps)) == 1",
    )


@pytest.mark.parametrize("first", ["rows", "by_id", "few", "holder"])
def test_tables_share_their_rows_in_any_order(first):
    check(
        """
        rows = [{"id": n, "tags": [[n]]} for n in range(1500)]
        by_id, few = {row["id"]: row for row in rows}, [rows[3], rows[4]["tags"]]
        class Holder:
            def __init__(self): self.get = rows[5].get
        holder = Holder()
        """,
        first,
        "by_id[3] is rows[3] is few[0]",
        "few[1] is rows[4]['tags'] == [[4]]",
        "holder.get.__self__ is rows[5]",
    )


def test_objects_share_their_dict_with_its_views():
    check(
        """
        import types
        table = {}
        proxy, keys = types.MappingProxyType(table), table.keys()
        class Shared:
            def __init__(self): self.__dict__ = table
        table["a"], shared = 1, Shared()
        """,
        "table.setdefault('b', 2) == proxy['b'] == len(keys) == shared.b",
    )


def test_virtual_subclasses_stay_registered():
    check(
        """
        import abc, collections.abc, decimal, numbers, helper
        class Text(abc.ABC): pass
        class Binary(Text): pass
        class Row: pass
        Text.register(str), Binary.register(bytes), helper.Base.register(int)
        collections.abc.Sequence.register(Row), numbers.Real.register(decimal.Decimal)
        """,
        "isinstance('', Text) and isinstance(b'', Text) and not isinstance(1, Text)",
        "isinstance(1, helper.Base)",
        "isinstance(Row(), collections.abc.Sequence)",
        "isinstance(decimal.Decimal(1), numbers.Real)",
        helper="import abc\nclass Base(abc.ABC): pass",
    )


@pytest.mark.parametrize("change", ["", "table.append({'n': UNKNOWN})", "table[1]['n'] = 5"])
@pytest.mark.parametrize("size", [3, 1500])
def test_variables_of_modules_share_their_objects(size, change):
    check(
        f"""
        import helper
        from helper import UNKNOWN, table
        {change}
        helper.second = helper.first
        class Own:
            row, guarded, size = table[2], helper.guarded, len(table)
        """,
        "table is helper.table and len(table) == Own.size",
        "helper.index[1] is table[1] and Own.row is table[2]",
        "table[-1]['n'] is UNKNOWN is helper.UNKNOWN",
        "helper.defaults()[0] is table and helper.defaults()[1] is UNKNOWN",
        "helper.second is helper.first",
        "Own.guarded is helper.guarded",
        helper=f"""
        import threading
        UNKNOWN = "not known"
        table = [{{"n": UNKNOWN}} for n in range({size})]
        index, first, second = dict(enumerate(table)), [[]], [[]]
        def defaults(rows=table, *, text=UNKNOWN): return rows, text
        class Guarded:
            def __init__(self): self.lock = threading.Lock()
        guarded = Guarded()
        """,
    )


@pytest.mark.parametrize("first", ["bases", "views"])
def test_views_share_their_base_and_keep_their_flags(numpy, first):
    check(
        """
        import numpy as np, helper
        cube = np.arange(24).reshape(2, 3, 4)
        bases = [cube.astype(kind) for kind in (">f4", "O", "M8[s]", "U2", "i1,f8", "i8")]
        bases += [np.asfortranarray(cube), cube.swapaxes(0, 1).copy("K")]
        bases[5].flags.writeable = False
        views = [base[::-1, 1] for base in bases]
        hidden = np.arange(10)
        left, right, row, scalar = hidden[:6], hidden[4:], helper.matrix[1], np.array(1.5)
        right.flags.writeable = False
        shown = repr((bases, views, left, right, row, scalar))
        """,
        first,
        "repr((bases, views, left, right, row, scalar)) == shown",
        "all(map(np.shares_memory, bases, views)) and views[0].base is bases[0]",
        "left.fill(7) or right[0] == 7",
        "not (right.flags.writeable or bases[5].flags.writeable or views[5].flags.writeable)",
        "row.fill(7) or helper.matrix[1, 0] == 7",
        helper="import numpy\nmatrix = numpy.eye(3)",
    )


def test_frames_that_copy_on_write_stay_independent():
    import_or_skip("pandas", "test-extras")
    check(
        """
        import pandas as pd
        pd.options.mode.copy_on_write = True
        frame = pd.DataFrame({"a": [1, 2]})
        part = frame[:1]
        def write(): part.iloc[0, 0] = 5
        """,
        "write() or frame.iloc[0, 0] == 1",
    )


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux names the file of any mapping")
def test_writes_to_mappings_reach_the_program(numpy):
    import_or_skip("pandas", "test-extras")
    check(
        """
        import mmap, numpy as np, pandas as pd, helper
        from multiprocessing.shared_memory import SharedMemory
        mapped = np.memmap("a file", "i8", "w+", 8200, (6, 2))
        mapped[5] = 9
        plain, helper.part = np.asarray(mapped)[1], mapped[2, ::-1][:1]
        frame = pd.DataFrame(mapped[3:4], copy=False)
        with open("a file", "r+b") as file:
            raw = np.frombuffer(mmap.mmap(file.fileno(), 0), "i8", 2, 8264)
        read, private = (np.memmap("a file", "i8", mode, 8200) for mode in "rc")
        private[0] = -1
        memory = SharedMemory(create=True, size=2)
        shared = np.ndarray(2, "u1", memory.buf)
        def write():
            mapped[0], plain[:], helper.part[:], frame.iloc[0], raw[:] = 1, 2, 3, 4, 5
            shared[0], memory.buf[1], private[1] = 6, 7, 8
            mapped.flush()
        """,
        "write() or read[0] == 1 and not read.flags.writeable and private[0] == -1",
        afterwards="memory.unlink()\n"
        "assert [*read, *shared] == [1, 1, 2, 2, 0, 3, 4, 4, 5, 5, 9, 9, 6, 7]",
    )


@pytest.mark.parametrize("variable", ["cells", "helper.cells"])
@pytest.mark.parametrize(
    "value",
    [
        "np.frombuffer(mmap.mmap(-1, 8))",
        "np.ctypeslib.as_array(RawArray('d', 1))",
        "RawArray('d', 1)",
        "np.memmap(tempfile.TemporaryFile(), shape=1)",
    ],
)
def test_job_with_memory_that_workers_cannot_map_stays_in_the_program(numpy, value, variable):
    source = "import mmap, tempfile, numpy as np\nfrom multiprocessing import RawArray\n"
    source += f"cells = {value}\n"
    errors = check(
        source + "import helper",
        f"not {variable}.__setitem__(0, 3)",
        helper=source,
        afterwards=f"assert {variable}[0] == 3",
        on_worker=False,
    )
    assert "uses cells" in errors


def captured(value, **options):
    """Return the state of a class that has this value."""
    found = Collector(__name__, lambda name: False, **options)
    found.add_class(type("Own", (), {"value": value}), by_name=False)
    assignments = [(name, b"".join(chunks)) for name, chunks in found.assignments]
    return ProgramState("", {}, assignments=assignments)


@pytest.mark.parametrize("mode", ["r", "r+"])
def test_other_hosts_get_a_read_only_copy_of_a_mapping(numpy, mode):
    Path("file").write_bytes(b"abc")
    state = captured(numpy.memmap("file", mode=mode), on_other_hosts=True)
    Path("file").unlink()
    sent = state.apply(ModuleType("job")).value
    assert bytes(sent) == b"abc"
    with pytest.raises(ValueError, match="read-only"):
        sent[0] = 1


def test_memmap_is_mapped_again_without_the_kernels_list(numpy, monkeypatch):
    monkeypatch.setattr(mapped_arrays, "_listed_region", lambda memory: Path("none").read_bytes())
    mapped = numpy.memmap("file", mode="w+", offset=70_001, shape=3)
    captured(numpy.asarray(mapped)[1:]).apply(ModuleType("job")).value[0] = 1
    assert list(mapped) == [0, 1, 0]


def test_rows_of_a_large_array_are_sent_without_it(numpy):
    large = numpy.zeros((10_000, 100))
    state = captured([large[0], large[-1]])
    assert sum(len(data) for _, data in state.assignments) < 10_000


def test_mapping_that_an_import_makes_on_another_host_is_read_only(numpy, monkeypatch):
    module = ModuleType("mapped")
    module.__file__ = str(Path("mapped.py").absolute())
    monkeypatch.setitem(sys.modules, "mapped", module)
    exec("import numpy\nclass Own: cells = numpy.memmap('file', mode='w+', shape=1)", vars(module))
    found = Collector("mapped", lambda name: False, on_other_hosts=True)
    found.add_class(module.Own, by_name=True)
    cells = module.Own.cells
    assignments = [(name, b"".join(chunks)) for name, chunks in found.assignments]
    ProgramState("", found.values, assignments=assignments).apply(module)
    assert module.Own.cells is cells
    assert not cells.flags.writeable

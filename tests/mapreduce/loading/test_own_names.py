"""A built-in name means the built-in setting, option or hook, and a clash is refused."""

from pathlib import Path
from types import ModuleType

import pytest
from mapreduce.corpora import command, run_inline, write

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job, JoinJob, Loop, Pipeline, Stream, Sum, hook, run
from engine.mapreduce.apps.grep import Grep
from engine.mapreduce.apps.index import Index
from engine.mapreduce.apps.sort import Sort
from engine.mapreduce.apps.wordcount import WordCount

PLAIN_NAMES = """
    batch_columns combine counters_of csv_columns csv_comment csv_delimiter csv_escape csv_quote
    csv_skip_lines increment input_name input_path keys line map map_batch native native_pairs
    options output_columns output_format parquet_columns parquet_structs partition
    record_bytes records reduce result_of secondary_sort settings shipped_files
    shipped_path side_result split_bytes total_order
"""
"""A new name may clash with one of a user's job: see "A setting or a hook of jobs" in
CONTRIBUTING.md."""
FURTHER_NAMES = {
    Job: "",
    Pipeline: "own_options steps",
    Loop: "own_options rounds steps until",
    JoinJob: "how join left_input map_left map_right match_none",
    Stream: "",
    Sort: "",
    Index: "",
    Grep: "_search",
    WordCount: "_folds folded",
}
TEXT, HEADER, ROWS = "a a A b\n", "name,town\n", "Eve,Bern\n"


def subclass(base, keywords=None, /, **attributes):
    return type("Own", (base,), attributes, **keywords or {})


def output(job, text=TEXT, **options):
    """Return the lines and the warnings of a job."""
    result = run_inline(job, write("a", text), options=options, out="out", force=True)
    return Path("out/mr-out-0").read_text().splitlines(), " ".join(result.summary.warnings)


@pytest.mark.parametrize("cls", FURTHER_NAMES)
def test_plain_names_are_frozen(cls):
    needed = {"left_input": 1, "map_left": id, "map_right": id} if cls is JoinJob else {}
    job = subclass(cls, **needed)(pattern="a", lower=True)
    names = {name for name in dir(job) if not name.startswith(("__", "_engine_"))}
    assert names == {*PLAIN_NAMES.split(), *FURTHER_NAMES[cls].split()}


# --- settings ------------------------------------------------------------------------------------


class Towns(Job):
    records = "csv"

    def map(self, document, row):
        yield row["town"], 1


def first_column(job, row):
    return row[job.csv_columns[0]]


class WithHelper(Towns):
    csv_columns = ("town", "name")

    def map(self, document, row):
        yield first_column(self, row), 1


class WithAlias(Towns):
    output_columns = csv_columns = ("town", "visits")


@pytest.mark.parametrize("job", [WithHelper, WithAlias])
def test_csv_columns_that_share_a_name_with_the_first_row_are_refused(job):
    with pytest.raises(JobFailed, match=f"class {job.__name__}: csv_columns .*csv_skip_lines to 1"):
        output(job, HEADER + ROWS)
    assert output(job, ROWS) == (["Eve 1"], "")
    assert output(subclass(job, csv_skip_lines=1), HEADER + ROWS) == (["Eve 1"], "")
    assert output(subclass(job, csv_skip_lines=0), HEADER + ROWS) == (["name 1", "Eve 1"], "")


def test_header_that_a_keyword_would_make_a_row_is_refused():
    with pytest.raises(JobFailed, match="if it is a header, use --csv-skip-lines 1"):
        output(subclass(Towns, {"csv_columns": ("town", "name")}), HEADER + ROWS)


def reader_of(name):
    """Return a `map` that reads the attribute `name` in a nested scope."""
    return eval(f"lambda self, _, row: (('row', 1) for _ in [1] if self.{name})")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("csv_columns", ["a", "b"]),
        ("csv_quote", "'"),
        ("csv_escape", "e"),
        ("csv_skip_lines", 1),
        ("csv_comment", "E"),
        ("parquet_columns", ["town"]),
    ],
)
def test_setting_that_a_method_reads_is_refused(name, value):
    step = subclass(Towns, map=reader_of(name))
    for job in (subclass(step, **{name: value}), subclass(Pipeline, steps=[step], **{name: value})):
        with pytest.raises(UsageError, match=f"class Own: {name} is a built-in .*rename"):
            output(job, HEADER + ROWS)


def test_method_may_read_the_delimiter_and_settings_that_cannot_apply():
    job = subclass(Towns, csv_delimiter=":", map=reader_of("csv_delimiter"))
    assert output(job, "a:b\n1:2\n") == (["row 1"], "")
    job = subclass(Job, csv_columns=["a"], map=reader_of("csv_columns"))
    assert output(job) == (["row 1"], "")


def test_keyword_is_a_setting_beside_an_attribute_of_its_name():
    keywords = {"csv_columns": ["name", "town"]}
    job = subclass(WithHelper, keywords)
    inherited = subclass(job, {"csv_comment": "#"})
    for cls in (job, inherited, subclass(Pipeline, keywords, steps=[WithHelper])):
        assert output(cls, ROWS) == (["Bern 1"], "")


def test_methods_read_the_value_of_a_keyword():
    def names(self, document, row):
        yield " ".join(self.csv_columns), 1

    job = subclass(Job, {"csv_columns": ("a", "b")}, records="csv", map=names)
    assert (job().csv_columns, Job.csv_columns) == (("a", "b"), ())
    renamed = subclass(job, {"csv_columns": ("name", "town")})
    assert list(run(renamed, write("a", "Ada,Bern\n"), on="inline")) == [("name town", 1)]


def test_other_keywords_reach_a_mixin_or_are_refused():
    class Registered:
        def __init_subclass__(cls, label="", table=""):
            cls.registered_as = label

    class Own(WordCount, Registered, label="words", min_count=2):
        pass

    assert (Own.registered_as, output(Own)) == ("words", (["a 2"], ""))
    with pytest.raises(UsageError, match=r"class Own: the keyword 'table' .*Registered"):
        subclass(Own, {"table": "words"})
    with pytest.raises(UsageError, match=r"no keyword 'csv_colums'; use .*csv_columns"):
        subclass(Job, {"csv_colums": ()})


# --- options of the built-in jobs ----------------------------------------------------------------


def key_only(self, key, value):
    return key


def passed_on(self, key, value):
    yield key, value


def extended(base, options, **members):
    return subclass(base, options=base.options | options, **members)


def pipeline(*steps, **options):
    return subclass(Pipeline, steps=steps, options=options)


Copy = subclass(Job, map=passed_on)
PAIRS = ["A b", "a A", "a a"]


@pytest.mark.parametrize(
    ("job", "expected"),
    [
        (subclass(WordCount, {"ngram": 2}, map=lambda *given: WordCount.map(*given)), PAIRS),
        (extended(WordCount, {"ngram": 2}), PAIRS),
        (extended(WordCount, {"ngram": 2}, line=key_only), PAIRS),
        (subclass(WordCount, options={"words": "marks", "fold_case": "no", "ngram": 2}), PAIRS),
        (pipeline(WordCount, Copy, ngram=2), PAIRS),
        (pipeline(extended(WordCount, {"ngram": 2}), Copy), PAIRS),
        (extended(WordCount, {"fold_case": "yes"}, reduce=Sum(), combine=None), ["a", "b"]),
        (extended(Index, {"min_count": 9, "by": 2, "table": "t"}), ["A", "a", "b"]),
        (extended(Grep, {"pattern": "b", "ngram": "x", "stem": 1}, line=key_only), ["a"]),
        (pipeline(subclass(Grep, options={"pattern": "b"}), WordCount), ["A", "a", "b"]),
    ],
)
def test_options_without_a_clash_apply(job, expected):
    lines, warnings = output(job)
    assert ([line.partition(" 1")[0].rstrip(" 23") for line in lines], warnings) == (expected, "")


@pytest.mark.parametrize(
    ("job", "name", "given"),
    [
        (extended(WordCount, {"lower": True}), "lower", {}),
        (extended(WordCount, {"by": 2}, line=key_only), "by", {}),
        (extended(WordCount, {"field": None}, map=passed_on), "field", {}),
        (extended(WordCount, {"min_count": 2}, reduce=Sum()), "min_count", {}),
        (extended(WordCount, {"stem": "no"}, __init__=Job.__init__), "stem", {}),
        (subclass(extended(WordCount, {"ngram": 2}), {"ngram": 3}), "ngram", {}),
        (extended(Index, {"ngram": 2}, line=key_only), "ngram", {}),
        (extended(Grep, {"pattern": "b", "fold_case": True}), "fold_case", {}),
        (subclass(Grep, options={"pattern": "b", "field": 4}, line=key_only), "field", {}),
        (pipeline(WordCount, extended(Copy, {"by": 1})), "by", {}),
        (pipeline(subclass(Job, map=lambda *_: 1 / 0), WordCount, lower=True), "lower", {}),
        (
            pipeline(subclass(Grep, options={"pattern": "b"}), WordCount),
            "fold_case",
            {"fold_case": "yes"},
        ),
    ],
)
def test_option_that_is_declared_again_is_refused(job, name, given):
    with pytest.raises(UsageError, match=f"class \\w+ has '{name}' in its options, .*{name}=…"):
        output(job, **given)


def test_command_and_workers_refuse_a_clash(capsys):
    source = "from engine.mapreduce.apps import wordcount\nclass Own(wordcount.WordCount):\n"
    write("own.py", f"{source}    options = {{'stem': 0}}\n")
    done = command(capsys, f"own.py {write('a', TEXT)} --out out")
    assert (done.code, "class Own has 'stem'" in done.err) == (2, True)
    with pytest.raises(UsageError, match="class Own has 'stem'"):
        run(extended(WordCount, {"stem": 0}), "a", workers=1)
    assert not Path("out/mr-out-0").exists()


@pytest.mark.parametrize("base", [WordCount, Index, Grep])
@pytest.mark.parametrize("own", [{}, {"line": lambda _, key, value: key}])
def test_subclass_may_skip_the_constructor_of_its_base(base, own):
    def initialize(self, **settings):
        Job.__init__(self, **settings)
        self._search = bool

    assert len(output(subclass(base, __init__=initialize, **own), "b b\n")[0]) == 1


def test_keyword_is_the_default_of_an_option():
    job = subclass(WordCount, {"lower": True})
    assert output(job) == (["a 3", "b 1"], "")
    assert output(job, lower=False) == (["A 1", "a 2", "b 1"], "")


# --- methods -------------------------------------------------------------------------------------


class Lines(Job):
    reduce = Sum()

    def map(self, document, line):
        yield "lines", 1


@pytest.mark.parametrize(
    ("name", "method", "advice"),
    [
        ("mapper_init", lambda self: 0, "start_split"),
        ("mapper_final", lambda self: 0, "end_split"),
        ("reducer_final", lambda self: 0, "teardown"),
        ("combiner", lambda self, key, values: 0, "name it combine"),
        ("cleanup", lambda self, context: 0, "end_split"),
        ("cleanup", lambda self: 0, "end_split"),
        ("setup", lambda self, context: 0, "@hook"),
    ],
)
@pytest.mark.parametrize("base", [Lines, WordCount])
def test_unused_method_of_mrjob_or_hadoop_is_refused(name, method, advice, base):
    with pytest.raises(UsageError, match=f"Own.{name} is never called.*{advice}"):
        output(subclass(base, **{name: method}))


def test_unused_method_of_a_later_step_is_refused_before_the_first_runs():
    steps = [subclass(Lines, map=lambda *_: 1 / 0), subclass(Job, mapper_final=lambda self: 0)]
    with pytest.raises(UsageError, match="mapper_final is never called"):
        output(subclass(Pipeline, steps=steps))


@pytest.mark.parametrize(
    ("name", "method", "advice"),
    [
        ("set_up", hook(lambda self: 0), "the hooks are setup"),
        ("teardown", hook(lambda self: (yield)), "cannot yield"),
    ],
)
def test_hook_that_would_be_ignored_is_refused(name, method, advice):
    with pytest.raises(UsageError, match=f"class Own: {name} .*{advice}"):
        output(subclass(Lines, **{name: method}))


def test_hook_of_a_pipeline_is_refused():
    with pytest.raises(UsageError, match="move it to a step"):
        output(subclass(Pipeline, steps=[Lines], setup=hook(lambda self: 0)))


def test_names_of_a_later_step_are_checked_before_the_first_runs():
    steps = [subclass(Lines, map=lambda *_: 1 / 0), subclass(Job, mapper_final=hook(lambda _: 0))]
    with pytest.raises(UsageError, match="end_split"):
        output(subclass(Pipeline, steps=steps))


def test_keywords_hold_in_workers():
    class Keywords(WithHelper, csv_columns=("name", "town")):
        pass

    assert list(run(Keywords, write("a", ROWS), workers=1)) == [("Bern", 1)]


def test_methods_that_the_job_uses_itself_are_left_alone():
    class Own(Lines):
        def __init__(self):
            super().__init__()
            self.mapper_init()
            self.setup()

        def mapper_init(self):
            self.calls = 0

        def setup(self):
            self.calls += 1

        def reducer(self, key, values):
            yield key, self.calls

        def cleanup(self, text):
            return text.strip()

        reduce = reducer

    assert output(Own) == (["lines 1"], "")


def prepare(job):
    job.setup()


class Preparer:
    def __call__(self, job):
        prepare(job)


def passing_on(method):
    return lambda *arguments: method(*arguments)


PREPARERS, PREPARER = {"all": lambda job: job.setup()}, Preparer()


@pytest.mark.parametrize(
    "call",
    [
        prepare,
        lambda job: prepare(job),
        lambda job: PREPARER(job),
        lambda job: PREPARERS["all"](job),
        lambda job: getattr(job, "setup")(),  # noqa: B009
    ],
)
def test_method_that_a_base_class_or_helper_calls_is_left_alone(call):
    class Base(Job):
        def map(self, document, line):
            call(self)
            yield "ready", self.ready

    assert output(subclass(Base, setup=lambda self: vars(self).update(ready=1)))[0] == ["ready 1"]


def test_method_that_is_wrapped_under_another_name_is_left_alone():
    class Own(Lines):
        def reducer(self, key, values):
            yield key, 7

        reduce = passing_on(reducer)

    assert output(Own) == (["lines 7"], "")


@pytest.mark.parametrize("name", ["setup", "teardown", "start_split", "end_split"])
def test_unmarked_hook_is_refused(name):
    with pytest.raises(UsageError, match=f"Own.{name} is never called; mark it with @hook"):
        output(subclass(Lines, **{name: lambda self: 0}))


def test_unmarked_hook_that_only_calls_its_namesake_is_refused():
    class Own(subclass(Lines, setup=lambda self: 0)):
        def setup(self):
            super().setup()

    with pytest.raises(UsageError, match="setup is never called"):
        output(Own)


class Model:
    def setup(self):
        pass


LIBRARY = ModuleType("library")
LIBRARY.setup = print


class Starter:
    def setup(self, job):
        job.setup()


def test_unmarked_hook_is_refused_although_that_of_an_attribute_is_called():
    class Own(Lines):
        def __init__(self):
            super().__init__()
            self.model = Model()
            self.model.setup()

        def setup(self):
            pass

    with pytest.raises(UsageError, match="setup is never called"):
        output(Own)


def test_unmarked_hook_is_refused_although_that_of_a_local_or_a_module_is_called():
    class Own(Lines):
        def prepare(self):
            model = Model()
            model.setup()
            LIBRARY.setup()

        def setup(self):
            pass

    with pytest.raises(UsageError, match="setup is never called"):
        output(Own)


def test_method_that_its_namesake_in_an_attribute_calls_is_left_alone():
    class Own(Lines):
        def __init__(self):
            super().__init__()
            self.starter = Starter()
            self.starter.setup(self)

        def setup(self):
            pass

    assert output(Own) == (["lines 1"], "")

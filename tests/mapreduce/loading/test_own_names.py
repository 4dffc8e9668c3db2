"""No setting, option or hook takes a name that a job uses for a purpose of its own."""

from pathlib import Path

import pytest
from mapreduce.corpora import run_inline, write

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
    partition_columns record_bytes records reduce result_of secondary_sort settings shipped_files
    shipped_path side_result split_bytes total_order
"""
"""Never extend this list or the next: see "A setting or a hook of jobs" in CONTRIBUTING.md."""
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
def test_first_row_decides_about_csv_columns_that_the_job_uses(job):
    lines, warning = output(job, HEADER + ROWS)
    assert (lines, "was taken for the header" in warning) == (["Bern 1"], True)
    assert output(job, ROWS) == (["Eve 1"], "")
    assert output(subclass(job, csv_skip_lines=1), HEADER + ROWS) == (["Eve 1"], "")


def test_header_that_is_read_as_a_row_has_a_warning():
    lines, warning = output(subclass(Towns, csv_columns=("town", "name")), HEADER + ROWS)
    assert (lines, "--csv-skip-lines 1" in warning) == (["name 1", "Eve 1"], True)


def comment_of(job):
    return job.csv_comment


def test_other_setting_that_a_helper_reads_applies_with_a_warning():
    job = subclass(Towns, csv_comment="!", line=lambda self, key, _: key + comment_of(self))
    lines, warning = output(job, f"{HEADER}!a,b\n{ROWS}")
    assert (lines, "csv_comment was taken for a setting" in warning) == (["Bern!"], True)


def test_keyword_is_a_setting_beside_an_attribute_of_its_name():
    keywords = {"csv_columns": ["name", "town"]}
    job = subclass(WithHelper, keywords)
    inherited = subclass(job, {"csv_comment": "#"})
    for cls in (job, inherited, subclass(Pipeline, keywords, steps=[WithHelper])):
        assert output(cls, ROWS) == (["Bern 1"], "")


def test_other_keywords_reach_a_mixin_or_are_refused():
    class Registered:
        def __init_subclass__(cls, table):
            cls.registered_as = table

    class Own(WordCount, Registered, table="words", min_count=2):
        pass

    assert (Own.registered_as, output(Own)) == ("words", (["a 2"], ""))
    with pytest.raises(UsageError, match=r"no keyword 'csv_colums'; use .*csv_columns"):
        subclass(Job, {"csv_colums": ()})


# --- options of the built-in jobs ----------------------------------------------------------------


def test_option_that_line_reads_keeps_the_meaning_of_its_release():
    def line(self, word, count):
        return f"{word} {count // self.settings['min_count']}"

    listed = {"words": "marks", "fold_case": "yes", "min_count": 3}
    lines, warning = output(subclass(WordCount, options=listed, line=line))
    assert (lines, "for its own" in warning) == (["a 1", "b 0"], True)
    lines, warning = output(subclass(WordCount, options=WordCount.options | listed, line=line))
    assert (lines, "for the built-in one" in warning) == (["a 1"], True)
    assert output(subclass(WordCount, options=listed, line=lambda _, k, v: k)) == (["a"], "")


def test_grep_keeps_its_own_option_called_field():
    def line(self, name, text):
        return text[self.settings["field"]]

    assert output(subclass(Grep, options={"pattern": "b", "field": 4}, line=line))[0] == ["A"]


@pytest.mark.parametrize("base", [WordCount, Index, Grep])
@pytest.mark.parametrize("own", [{}, {"line": lambda _, key, value: key}])
def test_subclass_may_skip_the_constructor_of_its_base(base, own):
    def initialize(self, **settings):
        Job.__init__(self, **settings)
        self._search = bool

    assert len(output(subclass(base, __init__=initialize, **own), "b b\n")[0]) == 1


def test_new_option_is_set_by_a_keyword_and_not_by_options():
    lowered, plain = ["a 3", "b 1"], ["A 1", "a 2", "b 1"]
    assert output(subclass(WordCount, {"lower": True})) == (lowered, "")
    assert output(subclass(WordCount, {"lower": True}), lower=False) == (plain, "")
    lines, warning = output(subclass(WordCount, options=WordCount.options | {"lower": True}))
    assert (lines, "lower=…" in warning) == (plain, True)


def test_option_of_another_step_is_not_one_of_the_word_count():
    def scale(self, word, count):
        yield word, count * self.settings["by"]

    steps = [WordCount, subclass(Job, options={"by": 1}, map=scale)]
    assert output(subclass(Pipeline, steps=steps), "b", by=5) == (["b 5"], "")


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
        ("setup", lambda self, context: 0, "@hook"),
    ],
)
def test_unused_method_of_mrjob_or_hadoop_has_one_warning(name, method, advice):
    lines, warnings = output(subclass(Lines, **{name: method}))
    assert (lines, warnings.count(f"Own.{name} is not called")) == (["lines 1"], 1)
    assert advice in warnings


def test_unused_method_of_any_step_has_a_warning():
    first = subclass(Lines, combiner=lambda *_: 0)
    second = subclass(Job, reduce=Sum(), mapper_final=lambda self: 0)
    lines, warnings = output(subclass(Pipeline, steps=[first, second]))
    assert (lines, warnings.count("is not called")) == (["lines 1"], 2)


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


def test_own_names_and_keywords_hold_in_workers():
    class Keywords(WithHelper, csv_columns=("name", "town")):
        pass

    for job, text in ((WithHelper, HEADER + ROWS), (WithAlias, HEADER + ROWS), (Keywords, ROWS)):
        assert list(run(job, write("a", text), workers=1)) == [("Bern", 1)]


def prepare(job):
    job.mapper_init()


def test_methods_that_the_job_uses_itself_are_left_alone():
    class Own(Lines):
        def __init__(self):
            super().__init__()
            prepare(self)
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


def test_unmarked_hook_is_not_called_and_has_a_warning():
    job = subclass(Lines, setup=lambda self: 1 / 0)
    assert "Own.setup is not called unless it has @hook" in output(job)[1]
    with pytest.raises(JobFailed, match=r"no attribute 'model'; Own\.setup .*@hook"):
        output(subclass(job, map=lambda self, document, line: self.model))

"""Streaming jobs: real shell commands as map and reduce."""

import os
from collections import Counter
from pathlib import Path
from random import Random

import pytest
from support import eventually, is_running

from engine.errors import JobFailed
from engine.mapreduce import Pipeline, Stream, run
from engine.mapreduce.apps.wordcount import WordCount

WORDS = "tr -s ' ' '\\n'"
SUM = "awk '{ n[$1]++ } END { for (word in n) print word \"\\t\" n[word] }' | sort"


@pytest.fixture(autouse=True)
def folder():
    Path("in.txt").write_text("b\t2\na\t3\tx\nb\t1\nc\n")


def stream(*arguments, **options):
    named = {name: options.pop(name) for name in Stream.options if name in options}
    return run(Stream, *(arguments or ["in.txt"]), options=named, **options)


def test_word_count_by_commands_with_spills():
    random = Random(1)
    words = [f"w{random.randrange(20_000)}" for _ in range(100_000)]
    Path("in.txt").write_text("".join(word + random.choice(" \n") for word in words) + "end\n")
    result = stream(map=WORDS, reduce=SUM, workers=2, memory=1 << 20, reducers=3)
    assert {word: int(count) for word, count in result} == Counter([*words, "end"])


def test_reduce_command_gets_lines_sorted_by_key_and_then_in_the_order_of_the_input():
    wanted = ["a\t3\tx", "b\t2", "b\t1", "c"]
    assert list(stream(reduce="cat", reducers=1, out="one")) == wanted
    assert list(stream(map="cat", reducers=1, out="two")) == wanted


def test_commands_have_variables_counters_and_stderr(capfd):
    counter = "echo reporter:counter:tasks,$ENGINE_INPUT_NAME,2 >&2; echo note >&2; head -1"
    result = stream(map=counter, reduce="echo part $ENGINE_PARTITION", reducers=1, on="inline")
    assert (list(result), result.counters) == ([("part 0", None)], {"tasks,in.txt": 2})
    assert capfd.readouterr().err == "note\n"


def test_combine_command_gets_sorted_lines_and_replaces_them():
    result = stream(combine="tee given | cut -f1 | uniq", reducers=1, on="inline")
    assert Path("given").read_text() == "a\t3\tx\nb\t2\nb\t1\nc\n"
    assert list(result) == [("a", None), ("b", None), ("c", None)]


def test_map_output_beyond_the_memory_is_combined_in_parts():
    add = "awk '{ n[$1] += $2 } END { for (key in n) print key \"\\t\" n[key] }'"
    commands = {"map": f"yes '{'k' * 97}\t1' | head -30000", "combine": add}
    counts = [int(count) for _, count in stream(**commands, memory=1 << 20, on="inline")]
    assert (len(counts), sum(counts)) == (3, 30_000)


@pytest.mark.parametrize("on", ["inline", "local"])
def test_subclass_has_its_combiner_in_an_attribute(on):
    class Keys(Stream):
        combine = "cut -f1 | uniq"

    class Steps(Pipeline):
        steps = (Keys, Stream)

    assert sorted(key for key, _ in run(Steps, "in.txt", on=on)) == ["a", "b", "c"]
    assert "combine" not in Keys.options


def test_own_option_named_combine_is_no_command():
    class Joined(Stream):
        options = {"map": "grep b", "combine": "+"}  # noqa: RUF012

        def reduce(self, key, values):
            yield key, self.settings["combine"].join(values)

    class Steps(Pipeline):
        steps = (Joined, Stream)

    assert list(run(Joined, "in.txt", on="inline")) == [("b", "2+1")]
    assert list(run(Steps, "in.txt", on="inline", options={"combine": "-"})) == [("b", "2-1")]


def test_commands_have_the_variables_of_hadoop():
    Path("other.txt").write_text("x\n")
    task = "$mapreduce_task_ismap ${mapreduce_task_id#task_${mapreduce_job_id#job_}}"
    result = stream(
        ["in.txt", "other.txt"],
        map="echo $mapreduce_map_input_file $map_input_start $mapreduce_map_input_length",
        combine="cat; echo $mapred_task_is_map ${map_input_file##*/}",
        reduce=f"cat; echo {task} $mapreduce_task_partition $mapreduce_job_reduces",
        reducers=1,
        on="inline",
    )
    files = [f"{Path.cwd()}/in.txt 0 16", f"{Path.cwd()}/other.txt 0 2"]
    assert list(dict(result)) == [*files, "true in.txt", "true other.txt", "false _r_000000 0 1"]


def test_stream_as_a_step():
    class Swap(Stream):
        options = {"map": "awk '{ print $2 \"\\t\" $1 }'"}  # noqa: RUF012

    class Steps(Pipeline):
        steps = (WordCount, Swap)

    assert sorted(run(Steps, "in.txt")) == [("1", "a"), ("1", "c"), ("1", "x"), ("2", "b")]


@pytest.mark.parametrize(
    ("options", "message", "detail"),
    [
        ({"map": "no-such-tool"}, r"exit code 127 for .*in.txt, bytes 0 to 16", "not found"),
        ({"map": "grep z"}, r"append `\|\| true`", ""),
        ({"map": "cat", "combine": "exit 4"}, r"combine command `exit 4` .*in.txt, bytes 0", ""),
        ({"reduce": "cat; echo bad >&2; exit 3"}, "reduce command .* 3 for partition", "bad"),
    ],
)
def test_failed_command_is_named(options, message, detail):
    with pytest.raises(JobFailed, match=message) as caught:
        stream(**options)
    assert detail in "".join(getattr(caught.value, "__notes__", ()))


@pytest.mark.parametrize("skip_bad", [0, 5])
def test_command_that_hangs_is_ended_by_the_record_timeout(skip_bad):
    with pytest.raises(JobFailed, match="took longer than --record-timeout"):
        stream(map="tail -f /dev/null", record_timeout=0.2, skip_bad=skip_bad)


def test_commands_end_with_their_killed_worker():
    # With the worker's pipe as its output, `tail` would end by itself.
    once = "tail -f /dev/null > /dev/null & echo $! > pid; kill -9 $PPID; wait"
    result = stream(map=f"if mkdir first 2> /dev/null; then {once}; fi; cat", workers=1)
    assert (len(list(result)), result.summary.deaths) == (4, 1)
    eventually(lambda: not is_running(int(Path("pid").read_text())))
    assert os.path.isdir("first")

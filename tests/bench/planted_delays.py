"""`engine` with bottlenecks that take no real time, and jobs that have them in every method.

A delay adds a line with its part to the file `delays`. Each line advances the probes' clock in all
processes by `DELAY_SECONDS`, which no load of the machine comes close to.
"""

import os
import sys
import time
from importlib import import_module
from pathlib import Path

from engine.mapreduce import Job, Loop, Mean, Pipeline, hook

DELAY_SECONDS = 1e6
PLANTS = {
    "planner:find_inputs": "planning",
    "inputs.task_input:TaskInput.blocks": "reading",
    "inputs.task_input:TaskInput.count_range": "reading",
    "inputs.records.arrow_batches:BatchReader.read": "reading",
    "execution.native_executor:field_text": "reading",
    "execution.text_executors:field_text": "reading",
    "execution.token_executor:field_documents": "reading",
    "execution.total_order:_Sampler._read_places": "reading",
    "apps.word_finder:WordFinder.tokens": "map",
    "execution.text_executors:split_lines": "map",
    "execution.executor:RunWriter.close": "shuffle",
    "execution.shuffle_reader:ShuffleReader._find_segments": "shuffle",
    "execution.task_output:GroupReader": "shuffle",
    "execution.sort_executor:record_sort.merge_to_output": "shuffle",
    "execution.native_executor:count_merge.merge_to_text": "reduce",
    "outputs.arrow_output:encode_table": "reduce",
    "outputs.arrow_output:write_tables": "reduce",
    "outputs.output_formats:OutputFormat.convert": "reduce",
    "counting.table_tasks:frequencies.sort_part": "table",
    "counting.table_formats:PieceWriter.write": "table",
    "counting.table_file:sync_file": "table",
}
"""Functions below `engine.mapreduce` that do the work of a part."""
KERNEL_TABLES = ("words:WordTable", "ngrams:NgramTable", "record_sort:RecordTable")
KERNEL_METHODS = {
    "read": "reading", "count": "map", "add": "map", "add_tokens": "map",
    "take_words": "shuffle", "write_section": "shuffle",
}  # fmt: skip


def delay(part):
    with open("delays", "a") as file:
        print(part, file=file)


def delayed(function, part):
    def slow(*arguments, **named):
        delay(part)
        return function(*arguments, **named)

    return slow


# --- jobs ----------------------------------------------------------------------------------------


class Hooks(Job):
    def __init__(self, **settings):
        super().__init__(**settings)
        delay("start")

    @hook
    def setup(self):
        delay("start")

    @hook
    def start_split(self):
        delay("map")

    @hook
    def end_split(self):
        yield from ()
        delay("map")

    @hook
    def teardown(self):
        delay("start")


class MapOnly(Hooks):
    def map(self, document, line):
        yield line, 1
        delay("map")

    def line(self, key, value):
        delay("reduce")
        return f"{key} {value}"


class Reducing(MapOnly):
    def reduce(self, key, values):
        yield key, len(values)
        delay("reduce")


class AllMethods(Reducing):
    def map(self, document, line):
        yield from [(line, 1)] * 300  # more than the probe takes at a time
        delay("map")

    def combine(self, key, values):
        delay("map")
        yield from [(key, 1), (key, 2)]

    def partition(self, key, partitions):
        delay("map")
        return 0

    def secondary_sort(self, value):
        delay("reduce")
        return value


class Sampled(Reducing):
    total_order = True


class Batches(Hooks):
    def map_batch(self, document, batch):
        yield None, batch
        delay("map")


class SlowMean(Mean):
    result = delayed(Mean.result, "reduce")


class ReducedBatches(Hooks):
    reduce = SlowMean()

    def map_batch(self, document, batch):
        delay("map")
        return [(batch["line"], 1)]


class Step(Hooks):
    records = "pairs"
    reduce = Reducing.reduce


class Once(Loop):
    steps = (Step,)

    def until(self):
        delay("start")
        return True


class Steps(Pipeline):
    steps = (Reducing, Once)


# --- the program ---------------------------------------------------------------------------------


def plant_in_kernels():
    for table in KERNEL_TABLES:
        module_name, name = table.split(":")
        module = import_module(f"engine.kernels.{module_name}")
        cls = getattr(module, name)
        own = KERNEL_METHODS.keys() & vars(cls).keys()
        methods = {one: delayed(getattr(cls, one), KERNEL_METHODS[one]) for one in own}
        setattr(module, name, type(name, (cls,), methods))


def plant_in_imported_modules():
    """Import no others: with pyarrow's threads, workers might not be copies of this process."""
    for place in list(PLANTS):
        module, path = place.split(":")
        if owner := sys.modules.get(f"engine.mapreduce.{module}"):
            *parents, name = path.split(".")
            for parent in parents:
                owner = getattr(owner, parent)
            setattr(owner, name, delayed(getattr(owner, name), PLANTS.pop(place)))


def main():
    plant_in_kernels()
    from engine.mapreduce import planner, task_probes  # noqa: F401
    from engine.mapreduce.counting import table_file, table_threads  # noqa: F401
    from engine.mapreduce.execution import probes, total_order  # noqa: F401
    from engine_cmd import main as command

    def clock():
        return time.monotonic() + DELAY_SECONDS * Path("delays").read_bytes().count(b"\n")

    def plant_and_attach(executor):
        with open("executors", "a") as file:
            parts = [executor, executor.output] if hasattr(executor, "output") else [executor]
            print("+".join(type(part).__name__ for part in parts), file=file)
        plant_in_imported_modules()
        attach(executor)

    attach, clocks = probes.attach_probe, task_probes.thread_clocks
    probes.attach_probe, probes.monotonic, probes.CALIBRATION_CALLS = plant_and_attach, clock, 1
    task_probes.thread_clocks = lambda: (clock(), *clocks()[1:])
    table_threads.PARALLEL_ROWS_MIN = 0
    plant_in_imported_modules()
    sys.exit(command.main(sys.argv[1:]))


if __name__ == "__main__":
    main()
elif os.path.exists("delays"):  # the import of the job's file
    delay("start")

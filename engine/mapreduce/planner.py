"""Plans a job: loads it, records its inputs and cuts the splits, or compares all that with its
journal.

A resumed job must be the same job as before, or its output would be a mixture. So the journal has
everything on which the output depends: the job's name and options, and under `extra` the version,
the rule for words, the names of inputs, the values that its program has set, and checksums of the
job's source files, of the identity of its inputs, and of their splits.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile

import msgpack  # type: ignore[import-untyped]

from engine.errors import RefusedError
from engine.json_text import json_text
from engine.kernels.checksum import crc32c
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.apps.text_job import doubtful_options, text_option
from engine.mapreduce.apps.wordcount import stop_words_of
from engine.mapreduce.inputs.blocks import reading_of
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_list import DisplayNames, InputList
from engine.mapreduce.inputs.listing import check_outside_output, find_inputs, selection_for
from engine.mapreduce.inputs.splits import Cutter, Splits
from engine.mapreduce.job import (
    depends_on_splits,
    is_join,
    is_map_only,
    shipped_paths,
    split_bytes_of,
    takes_batches,
)
from engine.mapreduce.loading.job_loader import (
    JOB_PREFIX,
    absolute_job_name,
    create_job,
    find_job_class,
)
from engine.mapreduce.manifest import describe_output, letters_table
from engine.mapreduce.messages import JobConfig, JobPlanned, Publish
from engine.mapreduce.outputs.output_committer import SCRATCH_PREFIX, OutputDirectory
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import NotForWorkers, Request, default_memory
from engine.mapreduce.scheduling.scheduler_types import RecoveredJob
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from engine.mapreduce.inputs.input_files import InputFile
    from engine.mapreduce.job import Job
    from engine.mapreduce.loading.program_state import ProgramState

HASH_SEED = 0
"""PYTHONHASHSEED of all workers that run Python jobs, so that `hash` gives the same results."""
HASH_UNUSED = "unused"
"""Replaces the seed in the journal if the job does not call `hash`."""
_TWO_PASSES = "two passes"
"""Entry in the journal of a job that has started over because of an irregular archive."""
FIXED_WORKERS = 16
"""Workers for which splits are cut if they must not depend on the real ones."""


class Plan(Record):
    """A validated request, with all decisions that do not depend on where the job runs."""

    request: Request
    job: Job
    inputs: InputList
    planned: JobPlanned
    recovered: RecoveredJob
    memory: int
    program_state: ProgramState | None
    """Values that the job's program has set, for workers that import the job again."""
    splits: Sequence[tuple[Any, ...]]
    """The fields of each `Split`."""
    options: tuple[tuple[str, str], ...]
    """Options of the job, with the context of its selection, and those that keep the rules of the
    version that started it."""

    @property
    def output_format(self) -> OutputFormat:
        """Return the format of the output files."""
        return output_format_of(self.request, self.job)

    @property
    def streams(self) -> Sequence[tuple[int, int]]:
        """Return the splits [first, end) of each stream."""
        return self.splits.streams if isinstance(self.splits, Splits) else ()

    @property
    def first_tasks(self) -> list[int]:
        """For a job without `reduce`: return the first split of each output file but the first."""
        splits = self.splits
        return splits.first_tasks(self.planned.partitions) if isinstance(splits, Splits) else []

    @property
    def ranges(self) -> tuple[bytes, ...]:
        """Return the sampled ranges of keys, or those of splits; see `JobConfig.ranges`."""
        if is_map_only(self.job):
            from engine.kernels.shuffle import encode_key

            return tuple(encode_key("integer", task) for task in self.first_tasks)
        text = dict(self.planned.extra).get("ranges", "")
        return tuple(bytes.fromhex(key) for key in text.split(",")[1:])


def output_format_of(request: Request, job: Job | type[Job]) -> OutputFormat:
    """Return the format that the request names, or else that of the job."""
    cls = job if isinstance(job, type) else type(job)
    declared = next(vars(base) for base in cls.__mro__ if "output_format" in vars(base))
    # A class with its own `line` writes text, and may use this name for a setting of its own.
    own = "text" if "line" in declared else cls.output_format
    return OutputFormat(request.output_format or own, request.compress)


def make_job_config(plan: Plan, output: OutputDirectory) -> JobConfig:
    """Return the configuration of the job's workers."""
    planned, request = plan.planned, plan.request
    return JobConfig(
        planned.job,
        planned.app,
        plan.options,
        planned.partitions,
        plan.memory,
        planned.scratch,
        output.parts_path,
        output.pages_path,
        0,
        request.skip_bad,
        request.isa,
        output.state_path if plan.program_state is not None else "",
        plan.ranges,
        (plan.output_format.name, plan.output_format.compression),
        encoding=dict(planned.extra).get("encoding", ""),
        several_inputs=len(plan.inputs) > 1,
        stop_words=_stop_words_text(plan.job),
        join_sides=dict(planned.extra).get("sides", ""),
        earlier=getattr(plan.job._engine_earlier, "text", ""),
    )


class PlanReader:
    """Reads what a plan needs from the inputs. `draft` is the plan without splits and ranges."""

    def before_spooling(self, inputs: InputList) -> None:
        """Raise an EngineError if the inputs that are streams must not be saved here."""

    def cutter(self, draft: Plan, documents: DocumentReader) -> Cutter:
        """Return the function that cuts large files."""
        return documents.cut

    def sample_ranges(self, draft: Plan, output: OutputDirectory, places: Any) -> tuple[bytes, ...]:
        """Return the ranges of a job with `total_order` for the result of `choose_places`."""
        from engine.mapreduce.execution.total_order import sample_inline, sample_ranges

        request, config = draft.request, make_job_config(draft, output)
        if request.on != "inline":
            with suppress(NotForWorkers):  # the workers will report that
                return sample_ranges(config, places, request.record_timeout)
        return sample_inline(config, places, draft.job)


def make_plan(
    request: Request,
    output: OutputDirectory,
    resume: bool,
    workers: int,
    *,
    seeded: bool = False,
    state: ProgramState | None = None,
    kept: tuple[tuple[str, str], ...] = (),
    reader: PlanReader | None = None,
) -> Plan:
    """Load the job, record its inputs and cut the splits; compare all that with the journal.

    `seeded`: the job runs in processes whose hash seed is `HASH_SEED`. `kept`: entries of the
    journal of a job that starts over, on which its output depends.
    """
    app, reader = absolute_job_name(request.app), reader or PlanReader()
    selection = selection_for(request)
    inputs = find_inputs(request.inputs, selection)
    check_outside_output(inputs, output.path, request.out)
    records = output.read_journal() if resume else ()
    journaled = dict(records[0].extra) if records else {}
    cls = request.job or request.loaded or find_job_class(app)
    if _TWO_PASSES in journaled:
        selection = selection._replace(has_two_passes=True)
    options = request.options + selection._replace(input_count=len(inputs)).options_for_workers()
    if is_released := bool(records) and "splits" not in journaled:
        from engine.mapreduce.inputs import released_journals

        if released_journals.is_from_e89d710(records[0]):
            released_journals.add_hidden_files(inputs, records[0], request.inputs)
            if cls.options.get("words") == "marks":
                options = (("words", "letters"), *options)  # the only rule at that time
    job = _create_checked_job(cls, app, options, request)
    planned_workers = workers
    if depends_on_splits(job):
        planned_workers = max(FIXED_WORKERS, request.reducers)
    extra = dict(_job_fingerprint(job, request, seeded, state))
    extra["queries"] = _checksum(ascii(inputs.queries).encode())
    extra |= {_TWO_PASSES: "yes"} if selection.has_two_passes else {}
    if records:
        _check_fingerprint(app, job, journaled, extra)
    elif resume:
        output.reset_job()
    if inputs.has_streams:
        from engine.mapreduce.inputs.spooling import spool_streams

        reader.before_spooling(inputs)
        folder = os.path.join(output.job_path, "inputs")
        inputs = spool_streams(inputs, job, folder, planned=bool(records), resume=request.resume)
    documents = DocumentReader(reading_of(job, extra["encoding"]), len(inputs) > 1)
    documents.check_packages(inputs)
    extra["inputs"] = _inputs_checksum(inputs)
    extra["workers"] = journaled.get("workers", str(planned_workers))
    reading = documents.reading
    if (reading.parquet_columns or reading.partition_columns) and not reading.batches:
        from engine.mapreduce.inputs.records.named_columns import check_named_columns

        check_named_columns(type(job).__name__, inputs, documents)
    if is_join(type(job)):
        extra["sides"] = _plan_sides(job, request, inputs, documents)
    names = _display_names(job, inputs, journaled or dict(kept), bool(records or kept))
    memory = request.memory or default_memory(workers)
    planned = JobPlanned(0, app, request.options, request.reducers, "", (), tuple(extra.items()))
    draft = Plan(request, job, inputs, planned, RecoveredJob(()), memory, state, (), options)
    splits: Sequence[tuple[Any, ...]] | None
    if is_released:
        is_same = released_journals.has_same_inputs(records[0], inputs, documents)
        _check_same_job(request, records[0], is_same)
        splits = released_journals.ranges_of(records[0], inputs, documents, names.name_of)
    else:
        if records:
            _check_same_job(request, records[0], journaled["inputs"] == extra["inputs"])
        cutter = reader.cutter(draft, documents)
        cut = Splits(inputs, split_bytes_of(job), int(extra["workers"]), cutter, names.name_of)
        extra["splits"] = _checksum(cut.shape().encode())
        splits = cut if journaled.get("splits", extra["splits"]) == extra["splits"] else None
    if splits is None or (records and _must_start_over(job, journaled, extra)):
        output.reset_job()
        kept = tuple(item for item in journaled.items() if item[0] in _KEPT and splits is None)
        request = request._replace(job=cls, selection=selection)
        return make_plan(
            request, output, False, workers, seeded=seeded, state=state, kept=kept, reader=reader
        )
    if state is not None:
        state.write(output.state_path)
    if records:
        planned = records[0]
    else:
        extra |= {"given": json_text(names.roots())} if names.has_names else {}
        extra |= dict(kept)
        if job.total_order is True and "ranges" not in extra:
            extra["ranges"] = _plan_ranges(draft, output, reader, names)
        number = int.from_bytes(os.urandom(8), "little")
        scratch = _scratch_path(request, output, number)
        planned = planned._replace(job=number, scratch=scratch, extra=tuple(extra.items()))
    recovered = RecoveredJob(records[1:], resumed=bool(records))
    return draft._replace(planned=planned, recovered=recovered, splits=splits)


def _plan_ranges(
    draft: Plan, output: OutputDirectory, reader: PlanReader, names: DisplayNames
) -> str:
    """Return the ranges of a job with `total_order` as the journal has them."""
    from engine.mapreduce.execution.total_order import choose_places

    places = (
        list(choose_places(draft.job, draft.inputs, names.name_of))
        if draft.request.reducers > 1
        else []
    )
    ranges = reader.sample_ranges(draft, output, places) if places else ()
    return "".join(f",{key.hex()}" for key in ranges)


def _create_checked_job(
    cls: type[Job], app: str, options: tuple[tuple[str, str], ...], request: Request
) -> Job:
    job = create_job(cls, app, options)
    if not job.native:
        from engine.mapreduce.loading.job_errors import check_job

        check_job(job)
    output_format_of(request, job).check(job)
    return job


def _display_names(job: Job, inputs: InputList, extra: dict[str, str], began: bool) -> DisplayNames:
    """Return the names of the inputs according to the command that started the job.

    The command that resumes it may name the same inputs from another directory. A job that `began`
    without the journal entry only uses base names.
    """
    by = text_option(job, "by")
    if "given" in extra:
        import json

        return DisplayNames(inputs, json.loads(extra["given"]), always=by == "folder")
    is_nameless = began or (job.native and by != "document")
    return DisplayNames(() if is_nameless else inputs, inputs.roots, always=by == "folder")


def _plan_sides(job: Any, request: Request, inputs: InputList, documents: DocumentReader) -> str:
    """Give a join the rule for its sides, and return that as JSON."""
    from engine.mapreduce.inputs.join_sides import find_sides
    from engine.mapreduce.inputs.task_input import read_whole
    from engine.mapreduce.join import set_sides

    def members_of(entry: InputFile) -> list[str]:
        paths = (block.document.path for block in read_whole(documents, entry, "", 1 << 20))
        return list(dict.fromkeys(takewhile(entry.path.__ne__, paths)))

    given = request.input_lists or [(name,) for name in request.inputs]
    sides = find_sides(type(job).__name__, job.left_input, given, inputs, members_of)
    set_sides(job, text := json_text(list(sides)))
    return text


def _stop_words_text(job: Job) -> str:
    return " ".join(sorted(stop_words_of(job)))


# --- comparison with the journal -----------------------------------------------------------------

_KEPT = ("given", "ranges")
"""Entries of the journal that a job keeps when it starts over only because of its splits."""


def _checksum(data: bytes) -> str:
    return f"{crc32c(data):08x}"


def _inputs_checksum(inputs: InputList) -> str:
    """Return the number and a checksum of the inputs' paths and identities."""
    crc = 0
    for page in inputs.pages():
        rows = [entry[:2] for entry in page]
        crc = crc32c(msgpack.packb(rows, unicode_errors="surrogatepass"), crc)
    return f"{len(inputs)} {inputs.bytes} {crc:08x}"


def _check_same_job(request: Request, planned: JobPlanned, has_same_inputs: bool) -> None:
    """Refuse to resume with another job, or with other options, partitions or inputs."""
    what = ""
    if planned.app != absolute_job_name(request.app):
        what = f"it ran {planned.app}"
    elif sorted(planned.options) != sorted(request.options):
        what = f"its options were {dict(planned.options)}"
    elif planned.partitions != request.reducers:
        what = f"it had --reducers {planned.partitions}"
    elif not has_same_inputs:
        what = "its inputs were different, or have changed since"
    if what:
        raise RefusedError(
            f"{os.path.abspath(request.out)} cannot be resumed by this command: {what}. "
            "Give the same command, or start over with --force."
        )


_CHANGE_REASONS = {
    "modules": ": a module that it imports has changed",
    "encoding": ": its --encoding was different",
    "output": ": its --format or --compress was different",
    "manifest": ": its --manifest was different",
    "files": ": one of its shipped files has changed",
    "stop words": ": its --stop-words were different",
}


def _job_fingerprint(
    job: Job, request: Request, seeded: bool, program_state: ProgramState | None
) -> tuple[tuple[str, str], ...]:
    """Return the further properties that must be equal when the job is resumed."""
    from engine import __version__

    extra = [("engine", __version__), ("letters", letters_table(job))]
    if request.app not in BUILT_IN:
        from engine.mapreduce.loading.job_sources import source_checksums

        extra += source_checksums(sys.modules[type(job).__module__])
    if program_state is not None:
        from engine.mapreduce.loading.program_state import encode_state

        extra.append(("state", _checksum(encode_state(program_state))))
    if not job.native:
        extra.append(("hash", _hash_seed(job, request, seeded, program_state)))
    if job.shipped_files:
        from engine.mapreduce.loading.job_sources import shipped_checksum

        extra.append(("files", shipped_checksum(shipped_paths(type(job)).values())))
    if stop_words := _stop_words_text(job):
        extra.append(("stop words", _checksum(stop_words.encode())))
    extra.append(("output", " ".join(output_format_of(request, job))))
    extra.append(("manifest", request.manifest))
    encoding = request.encoding
    if encoding:
        from engine.mapreduce.inputs.decoding.text_encodings import check_encoding

        encoding = check_encoding(encoding)
    return (*extra, ("encoding", encoding))


def _check_fingerprint(app: str, job: Job, journaled: dict[str, str], now: dict[str, str]) -> None:
    """Refuse a job that has changed. A journal of an earlier version has fewer entries to compare.

    The version itself may differ: file formats have versions of their own, and a built-in job is
    defined by its options and its rule for words.
    """
    from engine.mapreduce.loading.job_sources import is_built_in

    journaled = {"output": " ".join(OutputFormat())} | journaled
    ignored = {"engine", "hash", "state", "inputs", "workers", "splits", "sides", *_KEPT}
    if app in BUILT_IN or is_built_in(sys.modules[type(job).__module__]):
        ignored |= {"source", "modules"}
    for name in sorted(journaled.keys() - ignored):
        if journaled[name] != now.get(name):
            reason = _CHANGE_REASONS.get(name, "")
            what = f"{app} has changed since the job began{reason}"
            if name == "queries":
                what = "The URL of an input had another query when the job began"
            raise RefusedError(f"{what}; start over with --force.")


def _must_start_over(job: Job, journaled: dict[str, str], now: dict[str, str]) -> bool:
    """Return whether committed runs may differ from those that the job would write now."""
    is_read_differently = text_option(job, "field") or text_option(job, "strip_gutenberg")
    is_read_differently = is_read_differently or takes_batches(job)
    may_have_header = getattr(vars(job).get("_engine_csv"), "may_have_header", False)
    is_of_0_3 = journaled.get("engine", "").startswith("0.3.")
    if is_of_0_3 and (is_read_differently or may_have_header or doubtful_options(job)):
        return True
    if job.native:
        return False
    if journaled.get("sides") != now.get("sides"):
        return True
    if "state" in journaled and journaled["state"] != now.get("state", journaled["state"]):
        return True  # such as a flag of the program, or its start time
    if journaled.get("hash") == now["hash"] == HASH_UNUSED:
        return False
    if "hash" in journaled:
        return journaled["hash"] != now["hash"] or now["hash"] == "random"
    from engine.mapreduce.loading.job_sources import uses_hash

    return uses_hash(sys.modules[type(job).__module__])  # e89d710 did not fix the seed


def _hash_seed(job: Job, request: Request, seeded: bool, program_state: ProgramState | None) -> str:
    """Return the hash seed on which the results of a Python job depend.

    "random" also covers a job whose program may set other values the next time, since these values
    are only recorded for jobs on workers.
    """
    if request.app in BUILT_IN:
        return HASH_UNUSED
    if program_state is None and _is_program_class(request):
        return "random"
    from engine.mapreduce.loading.job_sources import uses_hash

    if not uses_hash(sys.modules[type(job).__module__]):
        return HASH_UNUSED
    return str(HASH_SEED) if seeded else "random"


def _is_program_class(request: Request) -> bool:
    """Return whether a program runs a class of its own that workers could not find by name."""
    cls = request.job
    if cls is None or cls.__module__.startswith(JOB_PREFIX):
        return False
    return cls.__module__ == "__main__" or request.app != f"{cls.__module__}:{cls.__qualname__}"


# --- resources -----------------------------------------------------------------------------------


def _scratch_path(request: Request, output: OutputDirectory, number: int) -> str:
    if request.scratch is None:
        return os.path.join(output.job_path, "scratch")
    return os.path.join(os.path.abspath(request.scratch), f"{SCRATCH_PREFIX}{number:016x}")


# --- the manifest --------------------------------------------------------------------------------


def build_manifest(plan: Plan, publish: Publish) -> dict[str, Any]:
    """Return the manifest without its list of files."""
    form = plan.output_format
    return describe_output(
        plan.request, plan.planned.app, plan.job, plan.inputs, form, publish.totals
    )

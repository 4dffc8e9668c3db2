"""Plans a job: loads it, records its inputs and cuts the splits, or compares all that with its
journal (`fingerprint`)."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile

from engine.json_text import json_text
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.apps.text_job import text_option
from engine.mapreduce.apps.wordcount import check_lemmas_fit, lemmas_of
from engine.mapreduce.fingerprint import (
    EXTRACTION,
    KEPT,
    check_fingerprint,
    check_same_request,
    checksum,
    compare_work,
    inputs_checksum,
    job_fingerprint,
    stop_words_text,
)
from engine.mapreduce.handover import Handover, keep_here, own_hash_seed
from engine.mapreduce.inputs.blocks import reading_of
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_list import DisplayNames, InputList
from engine.mapreduce.inputs.listing import check_outside_output, find_inputs, selection_for
from engine.mapreduce.inputs.splits import SLOW_SUFFIXES, Cutter, Splits
from engine.mapreduce.job import (
    depends_on_splits,
    is_join,
    is_map_only,
    split_bytes_of,
)
from engine.mapreduce.loading.job_loader import (
    absolute_job_name,
    create_job,
    find_job_class,
)
from engine.mapreduce.manifest import describe_output
from engine.mapreduce.messages import JobConfig, JobPlanned, Publish
from engine.mapreduce.outputs.output_committer import SCRATCH_PREFIX, OutputDirectory
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import (
    MEMORY_BYTES_MIN,
    NotForWorkers,
    Request,
    default_memory,
    probed,
)
from engine.mapreduce.scheduling.scheduler_types import RecoveredJob
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from engine.mapreduce.inputs.input_files import InputFile
    from engine.mapreduce.job import Job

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
    handover: Handover
    splits: Sequence[tuple[Any, ...]]
    """The fields of each `Split`."""
    options: tuple[tuple[str, str], ...]
    """Options of the job, with the context of its selection, and those that keep the rules of the
    version that started it."""
    warnings: tuple[str, ...] = ()
    """Reasons why the work of a resumed job may not fit to the rest."""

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
    planned, request, named = plan.planned, plan.request, plan.inputs.named
    has_found_documents = EXTRACTION in dict(planned.extra) and len(named) < len(plan.inputs)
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
        output.state_path if plan.handover.state is not None else "",
        plan.ranges,
        (plan.output_format.name, plan.output_format.compression),
        encoding=dict(planned.extra).get("encoding", ""),
        several_inputs=len(plan.inputs) > 1,
        stop_words=stop_words_text(plan.job),
        join_sides=dict(planned.extra).get("sides", ""),
        earlier=getattr(plan.job._engine_earlier, "text", ""),
        can_run_inline=request.can_run_inline,
        has_found_documents=has_found_documents,
        named_inputs=tuple(named) if has_found_documents else (),
        lemmas=lemmas_of(plan.job),
    )


class PlanReader:
    """Reads what a plan needs from the inputs. `draft` is the plan without splits and ranges."""

    def before_spooling(self, inputs: InputList) -> None:
        """Raise an EngineError if the inputs that are streams must not be saved here."""

    def cutter(self, draft: Plan, documents: DocumentReader) -> Cutter:
        """Return the function that cuts large files."""
        # Without `reduce`, all of a stream would go to one output file.
        has_reduce = not is_map_only(draft.job)
        return lambda entry, step: documents.cut(entry, step, shares_chunks=has_reduce)

    def sample_ranges(self, draft: Plan, output: OutputDirectory, places: Any) -> tuple[bytes, ...]:
        """Return the ranges of a job with `total_order` for the result of `choose_places`."""
        from engine.mapreduce.execution.total_order import sample_inline, sample_ranges

        request, config = draft.request, make_job_config(draft, output)
        if request.on != "inline":
            with suppress(NotForWorkers):  # the workers will report that
                return sample_ranges(
                    config, places, request.record_timeout, draft.handover.supervisor
                )
        return sample_inline(config, places, draft.job)


def make_plan(
    request: Request,
    output: OutputDirectory,
    resume: bool,
    workers: int,
    handover: Handover | None = None,
    *,
    kept: tuple[tuple[str, str], ...] = (),
    reader: PlanReader | None = None,
) -> Plan:
    """Load the job, record its inputs and cut the splits; compare all that with the journal.

    Without a `handover`, the job runs in this process. `kept`: entries of the journal of a job that
    starts over, on which its output depends.
    """
    app, reader = absolute_job_name(request.app), reader or PlanReader()
    handover = handover or keep_here(request)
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
    extra = job_fingerprint(job, request, handover, output_format_of(request, job))
    extra["queries"] = checksum(ascii(inputs.queries).encode())
    extra |= {_TWO_PASSES: "yes"} if selection.has_two_passes else {}
    if records:
        check_fingerprint(app, job, journaled, extra)
    elif resume:
        output.reset_job()
    if inputs.has_streams:
        from engine.mapreduce.inputs.spooling import spool_streams

        reader.before_spooling(inputs)
        folder = os.path.join(output.job_path, "inputs")
        inputs = spool_streams(inputs, job, folder, planned=bool(records), resume=request.resume)
    documents = DocumentReader(reading_of(job, extra["encoding"]), len(inputs) > 1)
    documents.check_packages(inputs)
    extra["inputs"] = inputs_checksum(inputs)
    extra["workers"] = journaled.get("workers", str(planned_workers))
    reading = documents.reading
    if (reading.parquet_columns or reading.partition_columns) and not reading.batches:
        from engine.mapreduce.inputs.records.named_columns import check_named_columns

        check_named_columns(type(job).__name__, inputs, documents)
    if is_join(type(job)):
        extra["sides"] = _plan_sides(job, request, inputs, documents)
    names = _display_names(job, inputs, journaled or dict(kept), bool(records or kept))
    memory = request.memory or default_memory(workers)
    check_lemmas_fit(job, memory)
    planned = JobPlanned(0, app, request.options, request.reducers, "", (), tuple(extra.items()))
    draft = Plan(request, job, inputs, planned, RecoveredJob(()), memory, handover, (), options)
    splits: Sequence[tuple[Any, ...]] | None
    if is_released:
        is_same = released_journals.has_same_inputs(records[0], inputs, documents)
        check_same_request(request, records[0], is_same)
        splits = released_journals.ranges_of(records[0], inputs, documents, names.name_of)
    else:
        if records:
            check_same_request(request, records[0], journaled["inputs"] == extra["inputs"])
        cutter = reader.cutter(draft, documents)
        cut = Splits(inputs, split_bytes_of(job), int(extra["workers"]), cutter, names.name_of)
        extra["splits"] = _splits_checksum(cut, extra.get(EXTRACTION, ""))
        splits = cut if journaled.get("splits", extra["splits"]) == extra["splits"] else None
    comparison = compare_work(job, records, extra, inputs)
    if splits is None or not comparison.is_usable:
        output.reset_job()
        kept = tuple(item for item in journaled.items() if item[0] in KEPT and splits is None)
        request = request._replace(job=cls, selection=selection)
        return make_plan(request, output, False, workers, handover, kept=kept, reader=reader)
    _save_for_workers(draft, output)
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
    plan = draft._replace(
        planned=planned, recovered=recovered, splits=splits, warnings=comparison.warnings
    )
    return _with_room_for_decoders(plan) if workers > 1 and not request.is_on_spark else plan


def _splits_checksum(splits: Splits, extraction_version: str) -> str:
    """Return the checksum of a cut. Any stream may hold documents, whose chunks depend on the
    version of extraction."""
    return checksum((splits.shape() + (extraction_version if splits.streams else "")).encode())


def _with_room_for_decoders(plan: Plan) -> Plan:
    """Take a quarter of each worker's memory for the threads that decode bzip2 or xz, if any."""
    paths = (plan.splits[first][0] for first, _ in plan.streams)
    if not any(path.lower().endswith(SLOW_SUFFIXES) for path in paths):
        return plan
    return plan._replace(memory=max(MEMORY_BYTES_MIN, plan.memory - plan.memory // 4))


def plan_for_this_process(plan: Plan, output: OutputDirectory) -> Plan:
    """Return the plan with which this process continues a job that its workers cannot run."""
    records = output.read_journal()
    extra = dict(plan.planned.extra)
    if "seed" in extra:
        extra["seed"] = own_hash_seed()
    comparison = compare_work(plan.job, records, extra, plan.inputs)
    plan = plan._replace(handover=Handover(own_hash_seed()), warnings=comparison.warnings)
    if comparison.is_usable:
        return plan._replace(recovered=RecoveredJob(records[1:], resumed=True))
    output.reset_job()
    planned = plan.planned._replace(extra=tuple(extra.items()))
    return plan._replace(planned=planned, recovered=RecoveredJob())


def _save_for_workers(draft: Plan, output: OutputDirectory) -> None:
    """Write the files from which workers create a user's job."""
    if draft.handover.state is not None:
        draft.handover.state.write(output.state_path)
    if draft.request.app not in BUILT_IN and draft.request.on != "inline":
        from engine.mapreduce.loading.written_files import save_written_files

        save_written_files(output.job_path)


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
    job = probed(create_job, "load")(cls, app, options)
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

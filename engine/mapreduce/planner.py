"""Plans a job: loads it, lists its inputs and cuts them into splits.

For a resumed job, it also checks that all this agrees with the journal (`fingerprint`).
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import takewhile

from engine.json_text import json_text
from engine.mapreduce.after_refusal import replace_journal, with_added_flags
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.apps.text_job import text_option
from engine.mapreduce.apps.wordcount import check_lemmas_fit, lemmas_of
from engine.mapreduce.fingerprint import (
    can_keep_work,
    check_fingerprint,
    check_same_request,
    checksum,
    inputs_checksum,
    job_fingerprint,
    stop_words_text,
)
from engine.mapreduce.handover import Handover, keep_here, own_hash_seed
from engine.mapreduce.inputs.blocks import reading_of
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile, selection_of
from engine.mapreduce.inputs.input_list import DisplayNames, InputList
from engine.mapreduce.inputs.listing import check_outside_output, find_inputs, selection_for
from engine.mapreduce.inputs.records.record_formats import AUTO, FORMATS
from engine.mapreduce.inputs.splits import SLOW_SUFFIXES, Cutter, Splits
from engine.mapreduce.job import (
    depends_on_splits,
    is_join,
    is_map_only,
    shipped_folder,
    split_bytes_of,
)
from engine.mapreduce.loading.job_loader import (
    absolute_job_name,
    create_job,
    find_job_class,
    import_reads,
)
from engine.mapreduce.loading.step_classes import place_of
from engine.mapreduce.manifest import describe_output
from engine.mapreduce.messages import JobConfig, JobPlanned, Publish
from engine.mapreduce.other_releases import OTHER_RELEASE, own_journal, own_release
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
from engine.terminal import print_notice

if TYPE_CHECKING:
    from engine.mapreduce.job import Job

_TWO_PASSES = "two passes"
"""Name of the entry in `JobPlanned.extra` that marks a job which reads its tar archives in two
passes, for example because a later member replaces an earlier one."""
FIXED_WORKERS = 16
"""If a job's output depends on its splits, the input is cut as if for this many workers, or for one
per reduce task if that is more. So the real number of workers does not affect the output."""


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
    """One tuple for each split, with the fields of a `messages.Split`."""
    options: tuple[tuple[str, str], ...]
    """The options that workers get. Besides the user's, there are internal ones for selecting input
    files."""
    reads: tuple[tuple[str, str], ...] = ()
    """What the job's code has read while it was imported and created; see `job_reads`."""

    @property
    def output_format(self) -> OutputFormat:
        """Return the format of the output files."""
        return output_format_of(self.request, self.job)

    @property
    def streams(self) -> Sequence[tuple[int, int]]:
        """Return the range of split numbers [first, end) of each input that must be decoded from
        its beginning, such as a compressed file."""
        return self.splits.streams if isinstance(self.splits, Splits) else ()

    @property
    def first_tasks(self) -> list[int]:
        """For a job without `reduce`: return the number of the split at which each output file
        begins, starting with the second file."""
        splits = self.splits
        return splits.first_tasks(self.planned.partitions) if isinstance(splits, Splits) else []

    @property
    def ranges(self) -> tuple[bytes, ...]:
        """Return the encoded boundaries between the partitions, for `JobConfig.ranges`.

        With `total_order`, they are keys from a sample. In a job without `reduce`, each boundary is
        the index of the first split of the next partition.
        """
        if is_map_only(self.job):
            from engine.kernels.shuffle import encode_key

            return tuple(encode_key("integer", task) for task in self.first_tasks)
        text = dict(self.planned.extra).get("ranges", "")
        return tuple(bytes.fromhex(key) for key in text.split(",")[1:])

    def check_counters(self, counters: Mapping[str, int]) -> None:
        """Raise JobFailed if the final counters of the job show that its output is wrong."""
        if is_join(type(self.job)):
            from engine.mapreduce.join import check_key_types

            check_key_types(self.job, counters)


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
    has_found_documents = not set(named).issuperset(entry.path for entry in plan.inputs)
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
        release=own_release(),
        start_folder=dict(planned.extra).get("start_folder", ""),
        records_reads=_records_reads(request),
        run_seed=request.run_seed,
        step=request.step[0],
        has_program=plan.handover.variables is not None,
    )


def _cannot_start_over(request: Request) -> bool:
    """Return whether a job must read tar archives in two passes from the start. In the user's own
    process, a first attempt could leave changes in the program's variables."""
    return request.on == "inline" and request.app not in BUILT_IN


def _records_reads(request: Request) -> bool:
    """Return whether a resume could keep work of the user's code. On Spark, it keeps only the
    finished steps of a pipeline."""
    has_work_to_keep = not request.is_on_spark or request.step[0] < request.step[1]
    is_users = request.app not in BUILT_IN or request.app == "stream"
    return request.can_resume and has_work_to_keep and is_users


class PlanReader:
    """Does those parts of planning that read the content of inputs: cutting large files, and
    sampling keys.

    On Spark, a subclass lets the executors do that. The argument `draft` is the plan so far,
    without splits and key ranges.
    """

    def before_spooling(self, inputs: InputList) -> None:
        """Hook that runs before pipes among the inputs are saved as files. A subclass raises an
        EngineError here to refuse that."""

    def cutter(self, draft: Plan, documents: DocumentReader) -> Cutter:
        """Return the function that finds the offsets at which a large file is cut into splits."""
        # Without `reduce`, all of a stream would go to one output file.
        has_reduce = not is_map_only(draft.job)
        return lambda entry, step: documents.cut(entry, step, shares_chunks=has_reduce)

    def sample_ranges(self, draft: Plan, output: OutputDirectory, places: Any) -> tuple[bytes, ...]:
        """For a job with `total_order`: sample its keys at `places`, the positions in the inputs
        from `choose_places`. Return the key at which each partition after the first begins."""
        from engine.mapreduce.execution.total_order import sample_inline, sample_ranges

        request, config = draft.request, make_job_config(draft, output)
        if request.on != "inline":
            with suppress(NotForWorkers):  # the workers will report that
                timeout, supervisor = request.record_timeout, draft.handover.supervisor
                lacks_threads = bool(draft.handover.missing_threads)
                return sample_ranges(config, places, timeout, supervisor, "", lacks_threads)
        return sample_inline(config, places, draft.job)


def make_plan(
    request: Request,
    output: OutputDirectory,
    resume: bool,
    workers: int,
    handover: Handover | None = None,
    *,
    reader: PlanReader | None = None,
) -> Plan:
    """Load the job, list its inputs and cut them into splits.

    With `resume`, the result is compared with the journal of the killed job. If that job's work
    cannot be used, its files are deleted, and the plan is that of a new job.

    `handover` says how the workers get the job. Without it, the job runs in this process.
    """
    handover = handover or keep_here(request)
    planner = _Planner(request, output, resume, workers, handover, reader or PlanReader())
    return planner.plan()


class _Planner:
    """The steps of `make_plan`. The constructor lists the inputs and reads the journal."""

    def __init__(
        self,
        request: Request,
        output: OutputDirectory,
        resume: bool,
        workers: int,
        handover: Handover,
        reader: PlanReader,
    ) -> None:
        self._request, self._output, self._resume, self._workers = request, output, resume, workers
        self._handover, self._reader = handover, reader
        self._app = absolute_job_name(request.app)
        self._selection = selection_for(request)
        self._inputs = find_inputs(request.inputs, self._selection)
        check_outside_output(self._inputs, output.path, request.out)
        records = own_journal(output) if resume else ()
        self._is_of_other_release = records is None
        self._records = records or ()
        """The journal of the killed job, beginning with its `JobPlanned`. It is empty for a new
        job, and if another release has written it."""
        self._journaled = dict(self._records[0].extra) if self._records else {}
        """The properties that the killed job has written to its journal so that a resume can
        compare them, such as checksums of its code and inputs; empty for a new job."""
        self._fingerprint: dict[str, str] = {}
        """The properties of the job being planned that must be unchanged if it is resumed, such as
        checksums of its code and inputs. Several steps of planning add entries."""
        self._reads: tuple[tuple[str, str], ...] = ()
        self._class = request.job or request.loaded or find_job_class(self._app)
        if _TWO_PASSES in self._journaled or (not self._records and _cannot_start_over(request)):
            self._selection = self._selection._replace(has_two_passes=True)

    def plan(self) -> Plan:
        """Run the steps of planning in order, and return the plan."""
        job, options = self._create_job()
        self._take_fingerprint(job)
        journaled = self._records[:1]
        if self._records:
            self._accept_added_flags()
            check_fingerprint(self._app, self._journaled, self._fingerprint)
        elif self._resume:
            self._check_saved_inputs(job)
        if self._inputs.has_streams:
            self._save_pipes(job)
        documents = self._inspect_inputs(job)
        names = _display_names(job, self._inputs, self._journaled)
        draft = self._draft(job, options)
        if self._resume and not self._records:  # only now, so that a refusal changes nothing
            if self._is_of_other_release:
                print_notice(f"the job starts over, since {OTHER_RELEASE}.")
            self._output.reset_job()
        splits = self._cut_splits(draft, documents, names)
        if not can_keep_work(job, self._records, self._fingerprint):
            return self._start_over()
        if journaled != self._records[:1]:
            encoding = dict(journaled[0].extra)["encoding"]
            if splits.streams and encoding != self._journaled["encoding"]:
                print_notice("the job starts over, since --encoding may change finished work.")
                return self._start_over()
            replace_journal(self._output.journal_path, self._records)
            self._output.sync_path()
        _save_for_workers(draft, self._output)
        plan = draft._replace(
            planned=self._records[0] if self._records else self._first_record(draft, names),
            recovered=RecoveredJob(self._records[1:], resumed=bool(self._records)),
            splits=splits,
            reads=self._reads,
        )
        if self._workers > 1 and not self._request.is_on_spark:
            return _with_room_for_decoders(plan)
        return plan

    def _create_job(self) -> tuple[Job, tuple[tuple[str, str], ...]]:
        """Create the job and check it. Return it with the options that its workers will get."""
        request, selection = self._request, self._selection._replace(input_count=len(self._inputs))
        options = request.options + selection.options_for_workers()
        if not _records_reads(request):
            return _create_checked_job(self._class, self._app, options, request), options
        from engine.mapreduce.apps.stream import Stream, commands_of
        from engine.mapreduce.job_reads import ReadRecorder, constructors_of
        from engine.mapreduce.library_calls import files_of_program

        packages = self._class.__module__.split(".")[:1]
        with ReadRecorder(packages, constructors_of(self._class)) as recorder:
            job = _create_checked_job(self._class, self._app, options, request)
        handover, imported = self._handover, import_reads.get(self._class.__module__, ())
        if handover.variables is None and place_of(self._class) is None:
            self._reads = imported
        elif handover.uses_libraries:  # otherwise digests of variables cover what came before
            self._reads = tuple(read for read in imported if not read[0].endswith(".py"))
            for path in files_of_program() if handover.variables is not None else ():
                recorder.add_unseen(path)
        for command in commands_of(job) if isinstance(job, Stream) else ():
            recorder.add_command(command, shipped_folder(self._class) if job.shipped_files else "")
        self._reads += recorder.take()
        return job, options

    def _take_fingerprint(self, job: Job) -> None:
        """Collect the properties that must be unchanged if the job is resumed, as far as they are
        known before any input is read."""
        form = output_format_of(self._request, job)
        self._fingerprint = job_fingerprint(job, self._request, self._handover, form)
        self._fingerprint["queries"] = checksum(ascii(self._inputs.queries).encode())
        if self._selection.has_two_passes:
            self._fingerprint[_TWO_PASSES] = "yes"

    def _accept_added_flags(self) -> None:
        """Treat the killed job as if it had had the flags that were added after a refusal."""
        flags = (self._request.options, self._fingerprint)
        self._records = (with_added_flags(self._records[0], *flags), *self._records[1:])
        self._journaled = dict(self._records[0].extra)

    def _check_saved_inputs(self, job: Job) -> None:
        """Raise RefusedError if starting over would lose an input that the killed job has saved."""
        if os.path.isdir(folder := self._output.inputs_path):
            from engine.mapreduce.inputs.spooling import check_saved_inputs

            check_saved_inputs(self._inputs, job, folder, self._output.path)

    def _save_pipes(self, job: Job) -> None:
        """Copy the inputs that can be read only once, such as pipes, into the job's folder."""
        from engine.mapreduce.inputs.spooling import spool_streams

        self._reader.before_spooling(self._inputs)
        resume = self._request.resume or self._request.starts_over
        self._inputs = spool_streams(
            self._inputs, job, self._output.inputs_path, planned=bool(self._records), resume=resume
        )

    def _inspect_inputs(self, job: Job) -> DocumentReader:
        """Check that the job can read its inputs, and record them for the comparison on resume.
        Returns the reader that is needed to cut the inputs into splits."""
        inputs, fingerprint = self._inputs, self._fingerprint
        documents = DocumentReader(reading_of(job, fingerprint["encoding"]), len(inputs) > 1)
        documents.check_listed(inputs)
        fingerprint["inputs"] = inputs_checksum(inputs)
        workers = self._workers
        if depends_on_splits(job):
            workers = max(FIXED_WORKERS, self._request.reducers)
        fingerprint["workers"] = self._journaled.get("workers", str(workers))
        reading = documents.reading
        if reading.records == AUTO or FORMATS[reading.records].has_fields:
            from engine.mapreduce.inputs.records.partitions import start_folder

            folder = self._journaled.get("start_folder")
            fingerprint["start_folder"] = start_folder(inputs) if folder is None else folder
        if reading.parquet_columns and not reading.batches:
            from engine.mapreduce.inputs.records.named_columns import check_named_columns

            check_named_columns(type(job).__name__, inputs, documents)
        if is_join(type(job)):
            fingerprint["sides"] = _plan_sides(job, self._request, inputs, documents)
        return documents

    def _draft(self, job: Job, options: tuple[tuple[str, str], ...]) -> Plan:
        """Return a plan that still lacks the splits, the key ranges and the job's number."""
        request, extra = self._request, tuple(self._fingerprint.items())
        memory = request.memory or default_memory(self._workers)
        check_lemmas_fit(job, memory)
        planned = JobPlanned(0, self._app, request.options, request.reducers, "", (), extra)
        recovered = RecoveredJob(())
        return Plan(
            request, job, self._inputs, planned, recovered, memory, self._handover, (), options
        )

    def _cut_splits(self, draft: Plan, documents: DocumentReader, names: DisplayNames) -> Splits:
        """Cut the inputs into splits, and record them for the comparison on resume."""
        fingerprint, journaled = self._fingerprint, self._journaled
        if self._records:
            has_same_inputs = journaled["inputs"] == fingerprint["inputs"]
            check_same_request(self._request, self._records[0], has_same_inputs)
        cutter, workers = self._reader.cutter(draft, documents), int(fingerprint["workers"])
        splits = Splits(self._inputs, split_bytes_of(draft.job), workers, cutter, names.name_of)
        fingerprint["splits"] = checksum(splits.shape().encode())
        return splits

    def _start_over(self) -> Plan:
        """Delete the work of the killed job, and plan the job again as a new one."""
        output, handover, reader = self._output, self._handover, self._reader
        output.reset_job()
        request = self._request._replace(job=self._class, selection=self._selection)
        return make_plan(request, output, False, self._workers, handover, reader=reader)

    def _first_record(self, draft: Plan, names: DisplayNames) -> JobPlanned:
        """Return the first journal record of a new job. If the job has `total_order`, this
        samples its keys, since the record holds the ranges."""
        fingerprint = self._fingerprint
        if names.has_names:
            fingerprint["given"] = json_text(names.roots())
        if draft.job.total_order is True:
            fingerprint["ranges"] = _plan_ranges(draft, self._output, self._reader, names)
        number = int.from_bytes(os.urandom(8), "little")
        scratch = _scratch_path(self._request, self._output, number)
        return draft.planned._replace(job=number, scratch=scratch, extra=tuple(fingerprint.items()))


def _with_room_for_decoders(plan: Plan) -> Plan:
    """If an input is compressed with bzip2 or xz, reserve a quarter of each worker's memory for the
    threads that decode it."""
    paths = (plan.splits[first][0] for first, _ in plan.streams)
    if not any(path.lower().endswith(SLOW_SUFFIXES) for path in paths):
        return plan
    return plan._replace(memory=max(MEMORY_BYTES_MIN, plan.memory - plan.memory // 4))


def plan_for_this_process(plan: Plan, output: OutputDirectory, *, keeps_work: bool) -> Plan:
    """Adapt a plan so that this process runs the job itself, after it has turned out that workers
    cannot. With `keeps_work`, their finished work is kept if it is still usable."""
    records = output.read_journal()
    extra = dict(plan.planned.extra)
    if "seed" in extra:
        extra["seed"] = own_hash_seed()
    plan = plan._replace(handover=Handover(own_hash_seed()))
    if keeps_work and can_keep_work(plan.job, records, extra):
        return plan._replace(recovered=RecoveredJob(records[1:], resumed=True))
    output.reset_job()
    if _cannot_start_over(plan.request._replace(on="inline")):
        extra[_TWO_PASSES] = "yes"
        selection = selection_of(plan.options)._replace(has_two_passes=True)
        vars(plan.job)["_engine_selection"] = selection
    planned = plan.planned._replace(extra=tuple(extra.items()))
    return plan._replace(planned=planned, recovered=RecoveredJob())


def _save_for_workers(draft: Plan, output: OutputDirectory) -> None:
    """Write the files that workers need to create a user's job: the program's variables, and the
    list of files that the program has open for writing."""
    if draft.handover.state is not None:
        draft.handover.state.write(output.state_path)
    if draft.request.app not in BUILT_IN and draft.request.on != "inline":
        from engine.mapreduce.loading.written_files import save_written_files

        save_written_files(output.job_path)


def _plan_ranges(
    draft: Plan, output: OutputDirectory, reader: PlanReader, names: DisplayNames
) -> str:
    """Sample the keys of a job with `total_order`. Return the keys at which the partitions begin,
    as text for the journal: each in hex, after a comma."""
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
    if app not in BUILT_IN:
        from engine.mapreduce.loading.name_checks import check_uncalled_methods

        check_uncalled_methods(cls)
    output_format_of(request, job).check(job)
    return job


def _display_names(job: Job, inputs: InputList, extra: dict[str, str]) -> DisplayNames:
    """Return the names under which the inputs appear in outputs and messages.

    A resumed job takes them from `extra`, the entries of its journal, since the command that
    resumes it may name the same inputs from another directory.
    """
    by = text_option(job, "by")
    if "given" in extra:
        import json

        return DisplayNames(inputs, json.loads(extra["given"]), always=by == "folder")
    is_nameless = job.native and by != "document"
    return DisplayNames(() if is_nameless else inputs, inputs.roots, always=by == "folder")


def _plan_sides(job: Any, request: Request, inputs: InputList, documents: DocumentReader) -> str:
    """Find out which inputs are on the left side of a join. Tell the job, and return the result as
    JSON for its workers."""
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
    """Build the manifest of a finished job from its plan and totals, except for the list of output
    files, which is added when they are published."""
    totals = dict(publish.totals)
    if plan.reads:
        totals["reads"] = [*totals.get("reads", ()), *plan.reads]
    app, form = plan.planned.app, plan.output_format
    return describe_output(plan.request, app, plan.job, plan.inputs, form, totals.items())

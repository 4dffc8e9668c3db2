"""Plans a job: loads it, records its inputs and cuts the splits, or reads all that from its
journal.

A resumed job must be the same job as before, or its output would be a mixture. So the journal has
everything on which the output depends: the job's name and options, the identity of its inputs, and
under `extra` the version, the rule for words, the names of inputs, checksums of the job's source
files and the values that its program has set.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping

from engine.errors import RefusedError
from engine.json_text import json_text
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.inputs import splits
from engine.mapreduce.inputs.input_copies import Copier, make_input_copies, spool_streams
from engine.mapreduce.job import shipped_paths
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
from engine.mapreduce.request import Request, default_memory
from engine.mapreduce.scheduling.scheduler_types import RecoveredJob
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from engine.mapreduce.job import Job
    from engine.mapreduce.loading.program_state import ProgramState

HASH_SEED = 0
"""PYTHONHASHSEED of all workers that run Python jobs, so that `hash` gives the same results."""
HASH_UNUSED = "unused"
"""Replaces the seed in the journal if the job does not call `hash`."""


class Plan(Record):
    """A validated request, with all decisions that do not depend on where the job runs."""

    request: Request
    job: Job
    inputs: list[splits.InputFile]
    planned: JobPlanned
    recovered: RecoveredJob
    memory: int
    program_state: ProgramState | None
    """Values that the job's program has set, for workers that import the job again."""
    decoded_copies: splits.Copies
    options: tuple[tuple[str, str], ...]
    """Options of the job, with those that keep the rules of the version that started it."""
    display_names: Mapping[str, str]
    """Names of the inputs that have the same base name as another one, by path."""

    @property
    def output_format(self) -> OutputFormat:
        """Return the format of the output files."""
        return output_format_of(self.request, self.job)

    @property
    def ranges(self) -> tuple[bytes, ...]:
        """Return the sampled ranges of a job with `total_order`; see `JobConfig.ranges`."""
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
    )


def make_plan(
    request: Request,
    output: OutputDirectory,
    resume: bool,
    workers: int,
    *,
    seeded: bool = False,
    state: ProgramState | None = None,
    copier: Copier | None = None,
) -> Plan:
    """Load the job, record its inputs and cut the splits, or read all that from the journal.

    `seeded`: the job runs in processes whose hash seed is `HASH_SEED`. `copier` replaces
    `decoding.make_copies`.
    """
    app = absolute_job_name(request.app)
    inputs = splits.find_inputs(request.inputs)
    splits.check_outside_output(inputs, output.path)
    records = output.read_journal() if resume else ()
    journaled = dict(records[0].extra) if records else {}
    from_e89d710 = bool(records) and "encoding" not in journaled  # version e89d710 started the job
    if from_e89d710:
        inputs = _add_hidden_files(inputs, records[0], request.inputs)
    cls = request.job or request.loaded or find_job_class(app)
    options = request.options
    if from_e89d710 and cls.options.get("words") == "marks":
        options = (("words", "letters"), *options)  # the only rule at that time
    job = create_job(cls, app, options)
    if not job.native:
        from engine.mapreduce.loading.job_errors import check_job

        check_job(job)
    output_format_of(request, job).check(job)
    extra = _job_fingerprint(job, request, seeded, state)
    if records:
        _check_fingerprint(app, job, journaled, dict(extra))
    elif resume:
        output.reset_job()
    inputs = spool_streams(
        inputs, job, output.job_path, planned=bool(records), resume=request.resume
    )
    if records and _must_start_over(job, journaled, dict(extra)):
        _check_same_job(request, inputs, records[0], None)
        output.reset_job()
        request = request._replace(job=cls)
        return make_plan(request, output, False, workers, seeded=seeded, state=state, copier=copier)
    number = int.from_bytes(os.urandom(8), "little")
    scratch = records[0].scratch if records else _scratch_path(request, output, number)
    copies: splits.Copies = {}
    if not from_e89d710:  # that version read all inputs as they were
        encoding = dict(extra)["encoding"]
        copies = make_input_copies(inputs, job, encoding, scratch, copier, keep=bool(records))
    if records:
        _check_same_job(request, inputs, records[0], copies)
        planned = records[0]
        names = _original_names(inputs, journaled)
    else:
        names = splits.distinct_names(inputs)
        extra += (("given", _encode_names(names)),) if names else ()
        cut = splits.make_splits(inputs, job, workers, copies)
        if job.total_order is True:
            from engine.mapreduce.execution.total_order import sample_ranges

            timeout = request.record_timeout
            ranges = sample_ranges(job, inputs, copies, names, request.reducers, timeout)
            extra += (("ranges", "".join(f",{key.hex()}" for key in ranges)),)
        planned = JobPlanned(number, app, request.options, request.reducers, scratch, cut, extra)
    recovered = RecoveredJob(records[1:], resumed=bool(records))
    memory = request.memory or default_memory(workers)
    return Plan(request, job, inputs, planned, recovered, memory, state, copies, options, names)


def _add_hidden_files(
    inputs: list[splits.InputFile], planned: JobPlanned, arguments: Iterable[str]
) -> list[splits.InputFile]:
    """Add the files in `arguments` that e89d710 has read and `splits.find_inputs` leaves out."""
    found = {entry.path: entry for entry in inputs}
    for path in dict.fromkeys(path for path, *_ in planned.splits):
        if path not in found and splits.is_excluded(path, arguments) and os.path.exists(path):
            found[path] = splits.InputFile(path, splits.file_identity(path))
    return list(found.values())


def _encode_names(names: dict[str, str]) -> str:
    """Return the journal entry "given": paths of files or folders, each with its name."""
    return json_text(list(names.items()))


def _original_names(inputs: list[splits.InputFile], extra: dict[str, str]) -> dict[str, str]:
    """Return the names of the inputs according to the command that started the job.

    The command that resumes it may name the same inputs from another directory. Versions before
    this journal entry only used base names.
    """
    if "given" not in extra:
        return {}
    import json

    given = list(enumerate(json.loads(extra["given"])))
    positions = {absolute: (number, name) for number, (absolute, name) in reversed(given)}
    entries = []
    for entry in inputs:
        above = [entry.path]
        while (folder := os.path.dirname(above[-1])) != above[-1]:
            above.append(folder)
        found = [(*positions[absolute], absolute) for absolute in above if absolute in positions]
        if found:
            # The first INPUT that contains the file, as in `splits.find_inputs`.
            _, name, absolute = min(found)
            given_path = name.rstrip(os.sep) + entry.path.removeprefix(absolute)
            entry = entry._replace(given_path=given_path)
        entries.append(entry)
    return splits.distinct_names(entries)


# --- comparison with the journal -----------------------------------------------------------------


def _check_same_job(
    request: Request,
    inputs: list[splits.InputFile],
    planned: JobPlanned,
    copies: splits.Copies | None,
) -> None:
    """Refuse to resume with another job, or with other options, partitions or inputs.

    `copies` None: the job starts over without decoded copies. Then the sizes of texts are not
    compared, and added inputs are not detected.
    """
    ends = {path: end for path, _, end, _ in planned.splits}
    if copies is None:
        sizes = {entry.path: ends.get(entry.path, 0) for entry in inputs}
    else:
        sizes = splits.text_sizes(inputs, copies)
    # Empty files have splits only in jobs of whole files.
    empty_splits = any(start == end for _, start, end, _ in planned.splits)
    before = {(path, identity) for path, _, _, identity in planned.splits}
    now = {(one.path, one.identity) for one in inputs if sizes[one.path] or empty_splits}
    what = ""
    if planned.app != absolute_job_name(request.app):
        what = f"it ran {planned.app}"
    elif sorted(planned.options) != sorted(request.options):
        what = f"its options were {dict(planned.options)}"
    elif planned.partitions != request.reducers:
        what = f"it had --reducers {planned.partitions}"
    elif before != now or any(ends.get(path, 0) != size for path, size in sizes.items()):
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
    "files": ": one of its shipped files has changed",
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
        from engine.kernels.checksum import crc32c
        from engine.mapreduce.loading.program_state import encode_state

        extra.append(("state", f"{crc32c(encode_state(program_state)):08x}"))
    if not job.native:
        extra.append(("hash", _hash_seed(job, request, seeded, program_state)))
    if job.shipped_files:
        from engine.mapreduce.loading.job_sources import shipped_checksum

        extra.append(("files", shipped_checksum(shipped_paths(type(job)).values())))
    extra.append(("output", " ".join(output_format_of(request, job))))
    encoding = request.encoding
    if encoding:
        from engine.mapreduce.inputs.text_encodings import check_encoding

        encoding = check_encoding(encoding)
    return (*extra, ("encoding", encoding))


def _check_fingerprint(app: str, job: Job, journaled: dict[str, str], now: dict[str, str]) -> None:
    """Refuse a job that has changed. A journal of an earlier version has fewer entries to compare.

    The version itself may differ: file formats have versions of their own, and a built-in job is
    defined by its options and its rule for words.
    """
    from engine.mapreduce.loading.job_sources import is_built_in

    journaled = {"output": " ".join(OutputFormat())} | journaled
    ignored = {"engine", "hash", "given", "state", "ranges"}
    if app in BUILT_IN or is_built_in(sys.modules[type(job).__module__]):
        ignored |= {"source", "modules"}
    for name in sorted(journaled.keys() - ignored):
        if journaled[name] != now.get(name):
            reason = _CHANGE_REASONS.get(name, "")
            what = f"{app} has changed since the job began{reason}"
            raise RefusedError(f"{what}; start over with --force.")


def _must_start_over(job: Job, journaled: dict[str, str], now: dict[str, str]) -> bool:
    """Return whether committed runs may differ from those that the job would write now."""
    if job.native:
        return False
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

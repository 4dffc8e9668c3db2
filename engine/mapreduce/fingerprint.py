"""The fingerprint of a job in its journal, which decides whether the job can be resumed.

A resumed job must be the same job as before, or its output would be a mixture. So the journal
records everything on which the output depends. Besides the job's name and options, that is the dict
`JobPlanned.extra`: engine's version, the rule for words, the names of the inputs, the hash seed,
and checksums of the job's variables, source files, inputs and splits.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping, Sequence

import msgpack  # type: ignore[import-untyped]

from engine.errors import RefusedError
from engine.json_text import json_text
from engine.kernels.checksum import crc32c
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.apps.text_job import text_option
from engine.mapreduce.apps.wordcount import lemmas_of, stop_words_of
from engine.mapreduce.handover import FIXED_SEED, Handover
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.records.record_formats import EXTRACTED
from engine.mapreduce.job import (
    shipped_paths,
    takes_batches,
)
from engine.mapreduce.loading.job_loader import (
    absolute_job_name,
)
from engine.mapreduce.manifest import letters_table
from engine.mapreduce.messages import InputsNoted, JobPlanned, RunAccepted
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import Request
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any
from engine.terminal import print_notice

if TYPE_CHECKING:
    from engine.mapreduce.job import Job


KEPT = ("given", "ranges")
"""Journal entries that a resumed job keeps if it must start over because its inputs are now cut
into other splits: the names of the inputs, and the key ranges of the output files."""
EXTRACTION = "extraction"
"""Name of the fingerprint's entry for the version of the code that extracts text from PDF, HTML and
other documents. Only jobs that extract text have it."""


def stop_words_text(job: Job) -> str:
    """Return the stop words of a job, separated by spaces."""
    return " ".join(sorted(stop_words_of(job)))


def checksum(data: bytes) -> str:
    """Return the CRC-32C of the data as eight hex digits, the form in which the journal stores
    checksums."""
    return f"{crc32c(data):08x}"


def inputs_checksum(inputs: InputList) -> str:
    """Return a text that changes if the inputs do: their number, their total size, and a checksum
    of their paths and identities (size, time of change and inode)."""
    crc = 0
    for page in inputs.pages():
        rows = [entry[:2] for entry in page]
        crc = crc32c(msgpack.packb(rows, unicode_errors="surrogatepass"), crc)
    return f"{len(inputs)} {inputs.bytes} {crc:08x}"


def check_same_request(request: Request, planned: JobPlanned, has_same_inputs: bool) -> None:
    """Raise RefusedError if a request to resume differs from the journaled job in its name,
    options, number of partitions or inputs."""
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
    "lemmas": ": its --lemmas were different",
    "stemmer": ": it had another version of PyStemmer",
}


def job_fingerprint(
    job: Job, request: Request, handover: Handover, output_format: OutputFormat
) -> dict[str, str]:
    """Return the properties, besides the job's name and options, that are compared when it is
    resumed."""
    from engine import __version__

    extra = [("engine", __version__), ("letters", letters_table(job))]
    if request.app not in BUILT_IN:
        from engine.mapreduce.loading.job_sources import is_built_in, source_checksums

        module = sys.modules[type(job).__module__]
        extra += source_checksums(module)
        if not job.native and not is_built_in(module):
            extra.append(("seed", handover.hash_seed))
    if handover.variables is not None:
        extra.append(("variables", json_text(dict(handover.variables))))
    if job.shipped_files:
        from engine.mapreduce.loading.job_sources import shipped_checksum

        extra.append(("files", shipped_checksum(shipped_paths(type(job)).values())))
    if stop_words := stop_words_text(job):
        extra.append(("stop words", checksum(stop_words.encode())))
    if lemmas := lemmas_of(job):
        extra.append(("lemmas", checksum(lemmas)))
    if stem := text_option(job, "stem"):
        from engine.mapreduce.apps.word_forms import stemmer_name

        extra.append(("stemmer", stemmer_name(str(stem).lower())))
    if job.records == EXTRACTED or text_option(job, "extract"):
        from engine.mapreduce.inputs.extraction.kinds import extraction_version

        extra.append((EXTRACTION, extraction_version()))
    extra.append(("output", " ".join(output_format)))
    extra.append(("manifest", request.manifest))
    encoding = request.encoding
    if encoding:
        from engine.mapreduce.inputs.decoding.text_encodings import check_encoding

        encoding = check_encoding(encoding)
    return dict(extra) | {"encoding": encoding}


def check_fingerprint(app: str, job: Job, journaled: dict[str, str], now: dict[str, str]) -> None:
    """Raise RefusedError if the job has changed since it wrote the fingerprint `journaled`.

    Only the entries that `journaled` has are compared, since earlier releases wrote fewer. The job
    may be resumed by another release of engine: file formats have versions of their own, and a
    built-in job is defined by its options and its rule for words.
    """
    from engine.mapreduce.loading.job_sources import is_built_in

    journaled = {"output": " ".join(OutputFormat())} | journaled
    ignored = {"engine", "inputs", "workers", "splits", *KEPT}
    ignored |= {"seed", "variables", "sides", "hash", "state", EXTRACTION}  # in `compare_work`
    if app in BUILT_IN or is_built_in(sys.modules[type(job).__module__]):
        ignored |= {"source", "modules"}
    for name in sorted(journaled.keys() - ignored):
        if journaled[name] != now.get(name):
            reason = _CHANGE_REASONS.get(name, "")
            what = f"{app} has changed since the job began{reason}"
            if name == "queries":
                what = "The URL of an input had another query when the job began"
            raise RefusedError(f"{what}; start over with --force.")


# --- the work of a killed job ---------------------------------------------------------------------

HASH_SEED_REASON = "it calls hash, and had another hash seed (PYTHONHASHSEED=0 fixes the seed)"
HASH_SEED_WARNING = (
    "the resumed work was done with another hash seed, and so with another order of sets; if the "
    "job depends on that order, start over, or always set PYTHONHASHSEED=0."
)
_NAMES_MAX = 3


class Comparison(Record):
    """Whether the finished work of a killed job can be reused, with warnings about doubtful
    cases."""

    is_usable: bool
    warnings: tuple[str, ...] = ()


def compare_work(
    job: Job, records: Sequence[Any], now: dict[str, str], inputs: InputList
) -> Comparison:
    """Decide whether a resumed job can reuse the map output that is recorded in its journal.

    It can if it would write the same files again. `records` is the journal, and `now` is the job's
    current fingerprint. If finished work has to be discarded, a notice says why.
    """
    if not records:
        return Comparison(is_usable=True)
    journaled = dict(records[0].extra)
    has_work = any(isinstance(record, RunAccepted) for record in records)
    has_other_seed = "seed" in now and _seed_of(journaled) != now["seed"]
    reason = _reason_to_start_over(job, journaled, now)
    if has_other_seed and not reason and calls_hash(type(job)):
        reason = HASH_SEED_REASON
    has_other_extraction = journaled.get(EXTRACTION) != now.get(EXTRACTION)
    if has_other_extraction and has_work and not reason and _has_documents(records, inputs):
        reason = "another release or other packages extracted its documents differently"
    if not has_work:
        return Comparison(is_usable=not (reason or has_other_seed or has_other_extraction))
    if reason:
        print_notice(f"the job starts over, since {reason}.")
        return Comparison(is_usable=False)
    warnings = [HASH_SEED_WARNING] if has_other_seed else []
    warnings += doubts_about(_variables_of(journaled), _variables_of(now))
    return Comparison(True, tuple(warnings))


def _reason_to_start_over(job: Job, journaled: dict[str, str], now: dict[str, str]) -> str:
    if journaled.get("engine", "").startswith("0.3.") and _is_read_otherwise_than_in_0_3(job):
        return "release 0.3 read its input differently"
    if job.native:
        return ""
    if journaled.get("sides") != now.get("sides"):
        return "the sides of its join have changed"
    if journaled.get("hash") == "random" or ("state" in journaled and "variables" in now):
        return "the variables of a job that an earlier release has begun cannot be compared"
    if "variables" in journaled and "variables" in now:
        return changed_variables(_variables_of(journaled), _variables_of(now))
    if "variables" in journaled:
        return "a program has begun it, which may have set its variables"
    return ""


def _is_read_otherwise_than_in_0_3(job: Job) -> bool:
    return bool(
        text_option(job, "field") or text_option(job, "strip_gutenberg") or takes_batches(job)
    )


def _has_documents(records: Sequence[Any], inputs: InputList) -> bool:
    from engine.mapreduce.inputs.document_counts import document_counts
    from engine.mapreduce.inputs.extraction.kinds import depends_on_extraction

    notes = (note for one in records if isinstance(one, InputsNoted) for note in one.notes)
    return depends_on_extraction(document_counts(notes), inputs)


def _seed_of(journaled: dict[str, str]) -> str:
    """Return the hash seed with which the job in a journal was run.

    Journals of releases 0.2 to 0.4 may have the entry "hash" instead of "seed"; their jobs ran with
    the fixed seed. Release 0.1 fixed no seed, so for its journals the result is "unknown".
    """
    return journaled.get("seed", FIXED_SEED if "hash" in journaled else "unknown")


def calls_hash(cls: type[Job]) -> bool:
    """Return whether the user's code in a job calls `hash`."""
    from engine.mapreduce.loading.reachable import Reachable

    return Reachable.from_job(cls).calls_hash


def _variables_of(fingerprint: dict[str, str]) -> dict[str, str]:
    import json

    return dict(json.loads(fingerprint.get("variables", "{}")))


def changed_variables(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Compare two dicts of digests by variable name, and return a clause such as "LIMIT has
    changed". Return "" if they agree. Environment variables are ignored."""
    names = [name for name in _differing(before, now) if not name.startswith("$")]
    names = [name for name in names if name in before and name in now] or names
    if not names:
        return ""
    return f"{_listed(names)} {'has' if len(names) == 1 else 'have'} changed"


def doubts_about(before: Mapping[str, str], now: Mapping[str, str]) -> Iterator[str]:
    """Yield warnings for a resumed job about variables whose effect on its results is unknown.

    These are variables that could not be compared, and environment variables that have changed.
    """
    if unreadable := [name for name, digest in now.items() if digest.startswith("?")]:
        yield (
            f"the resumed work is kept, although a change of {_listed(unreadable)} cannot be "
            "detected; start over if there was one."
        )
    # Environment variables often hold values that are meant to change, such as a token.
    if of_environment := [name for name in _differing(before, now) if name.startswith("$")]:
        yield (
            f"the resumed work was done with another value of {_listed(of_environment)}; start "
            "over if the result depends on it."
        )


def _differing(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    return [name for name in {**now, **before} if before.get(name) != now.get(name)]


def _listed(names: list[str]) -> str:
    shown = ", ".join(names[:_NAMES_MAX])
    return shown if len(names) <= _NAMES_MAX else f"{shown} and {len(names) - _NAMES_MAX} more"

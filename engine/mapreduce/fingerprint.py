"""The fingerprint of a job in its journal, which decides whether the job can be resumed.

A resumed job must be the same job as before, or its output would be a mixture. So the journal
records everything on which the output depends. Besides the job's name and options, that is the dict
`JobPlanned.extra`: engine's release, the rule for words, the names of the inputs, the hash seed,
and checksums of the job's variables, source files, inputs and splits. What the job's code
reads is in further records (`job_reads`).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence

import msgpack  # type: ignore[import-untyped]

from engine.errors import RefusedError
from engine.json_text import json_text
from engine.kernels.checksum import crc32c
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.apps.text_job import text_option
from engine.mapreduce.apps.wordcount import lemmas_of, stop_words_of
from engine.mapreduce.handover import Handover
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.records.record_formats import EXTRACTED
from engine.mapreduce.job import shipped_paths
from engine.mapreduce.loading.job_loader import absolute_job_name
from engine.mapreduce.manifest import letters_table
from engine.mapreduce.messages import JobPlanned, ReadsRecorded, RunAccepted
from engine.mapreduce.other_releases import RELEASE, own_release
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import Request
from engine.mapreduce.units import first_names
from engine.static_typing import TYPE_CHECKING, Any
from engine.terminal import print_notice

if TYPE_CHECKING:
    from engine.mapreduce.job import Job


EXTRACTION = "extraction"
"""Name of the fingerprint's entry for the packages that extract text from documents. Only jobs that
extract text have it. It matters with `--skip-unreadable`, which skips what needs a missing one."""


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
    extra = [(RELEASE, own_release()), ("letters", letters_table(job))]
    if request.app not in BUILT_IN:
        from engine.mapreduce.loading.job_sources import is_built_in, source_checksums

        module = sys.modules[type(job).__module__]
        if not is_built_in(module):
            extra += source_checksums(module)
            if not job.native:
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
        from engine.mapreduce.inputs.extraction.kinds import extraction_variant

        extra.append((EXTRACTION, extraction_variant()))
    extra.append(("output", " ".join(output_format)))
    extra.append(("manifest", request.manifest))
    encoding = request.encoding
    if encoding:
        from engine.mapreduce.inputs.decoding.text_encodings import check_encoding

        encoding = check_encoding(encoding)
    return dict(extra) | {"encoding": encoding}


def check_fingerprint(app: str, journaled: dict[str, str], now: dict[str, str]) -> None:
    """Raise RefusedError if the job has changed since it wrote the fingerprint `journaled`."""
    ignored = {"inputs", "workers", "splits", "given", "ranges"}  # the planner adds these later
    ignored |= {"seed", "variables", "sides", EXTRACTION}  # in `can_keep_work`
    ignored.add("start_folder")  # a resumed job keeps it
    for name in sorted(journaled.keys() - ignored):
        if journaled[name] != now.get(name):
            reason = _CHANGE_REASONS.get(name, "")
            what = f"{app} has changed since the job began{reason}"
            if name == "queries":
                what = "The URL of an input had another query when the job began"
            raise RefusedError(f"{what}; start over with --force.")


# --- the work of a killed job ---------------------------------------------------------------------


def can_keep_work(job: Job, records: Sequence[Any], now: dict[str, str]) -> bool:
    """Return whether a resumed job can reuse the map output that is recorded in its journal.

    It can if it would write the same files again. `records` is the journal, and `now` is the job's
    current fingerprint. If finished work has to be discarded, a notice says why.
    """
    if not records:
        return True
    journaled = dict(records[0].extra)
    has_work = any(isinstance(record, RunAccepted) for record in records)
    reason = _reason_to_start_over(job, journaled, now)
    if not reason and journaled.get("seed") != now.get("seed"):
        reason = seed_reason(type(job)) if has_work else "its hash seed has changed"
    reads = [read for one in records if isinstance(one, ReadsRecorded) for read in one.reads]
    if not reason and reads:
        from engine.mapreduce.job_reads import changed_read

        reason = changed_read(reads)
    if reason and has_work:
        print_notice(f"the job starts over, since {reason}.")
    return not reason


def _reason_to_start_over(job: Job, journaled: dict[str, str], now: dict[str, str]) -> str:
    if journaled.get(EXTRACTION) != now.get(EXTRACTION):
        return "other packages were installed to extract its documents"
    if journaled["splits"] != now["splits"]:
        return "its inputs were cut into other splits"
    if job.native:
        return ""
    if journaled.get("sides") != now.get("sides"):
        return "the sides of its join have changed"
    if "variables" in journaled and "variables" in now:
        return changed_variables(_variables_of(journaled), _variables_of(now))
    if "variables" in journaled:
        return "a program has begun it, which may have set its variables"
    return ""


def seed_reason(cls: type[Job]) -> str:
    """Return why a job's work cannot be continued with another hash seed, or "" if it can."""
    from engine.mapreduce.loading.reachable import Reachable

    reached = Reachable.from_job(cls)
    if not reached.calls_hash and not reached.may_order_sets:
        return ""
    cause = "calls hash" if reached.calls_hash else "may depend on the order of a set"
    return f"it {cause}, and had another hash seed (PYTHONHASHSEED=0 fixes the seed)"


def _variables_of(fingerprint: dict[str, str]) -> dict[str, str]:
    import json

    return dict(json.loads(fingerprint.get("variables", "{}")))


def changed_variables(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Compare two dicts of digests by variable name, and return a clause such as "LIMIT has
    changed". Return "" if they are known to agree."""
    names = [name for name in {**now, **before} if before.get(name) != now.get(name)]
    if names := [name for name in names if name in before and name in now] or names:
        return f"{first_names(names)} {'has' if len(names) == 1 else 'have'} changed"
    unreadable = [name for name, digest in now.items() if digest.startswith("?")]
    shown = first_names(unreadable)
    return shown and f"{shown} cannot be compared, and may have changed"

"""Lets a job that has ended at an unreadable input go on without repeating its finished work.

The job keeps its journal, and is resumed with the flag that the refusal has named. That flag only
decides what happens where the job would otherwise end, so the finished tasks would give the same
output with it.
"""

from __future__ import annotations

import os

from engine.mapreduce.fingerprint import EXTRACTION
from engine.mapreduce.inputs.input_files import GOING_ON_OPTIONS
from engine.mapreduce.messages import JobPlanned
from engine.static_typing import Any, Mapping, Sequence
from engine.storage.files import unlink_if_exists
from engine.storage.journal import Journal

_SKIPS, _REPLACES = GOING_ON_OPTIONS


def has_same_effect(before: Mapping[str, str], now: Mapping[str, str]) -> bool:
    """Return whether tasks that have succeeded with the options `before` give the same output with
    the options `now`."""
    allowed = () if _SKIPS in before else GOING_ON_OPTIONS  # a skipped file might now be read
    added = {name: text for name, text in now.items() if name in allowed and name not in before}
    return {**before, **added} == now


def with_added_flags(
    planned: JobPlanned, options: tuple[tuple[str, str], ...], fingerprint: Mapping[str, str]
) -> JobPlanned:
    """Return the first record of a journal with the job's new `options`, `--encoding` and installed
    packages, as far as these leave its finished work valid."""
    before, extra, encoding = dict(planned.options), dict(planned.extra), fingerprint["encoding"]
    if _SKIPS not in before and EXTRACTION in extra.keys() & fingerprint.keys():
        extra[EXTRACTION] = fingerprint[EXTRACTION]
    if encoding and not extra["encoding"] and before.keys().isdisjoint(GOING_ON_OPTIONS):
        from engine.mapreduce.inputs.decoding.text_encodings import overrides_utf8

        if not overrides_utf8(encoding):
            extra["encoding"] = encoding
    planned = planned._replace(extra=tuple(extra.items()))
    is_added = before != dict(options) and has_same_effect(before, dict(options))
    return planned._replace(options=options) if is_added else planned


def replace_journal(path: str, records: Sequence[Any]) -> None:
    """Replace a journal atomically, so that a later resume needs the added flags too."""
    unlink_if_exists(new := f"{path}.new")
    with Journal.create(new) as journal:
        journal.append(records)
        journal.sync()
    os.rename(new, path)

"""The built-in job `grep`: lines that match a Python regular expression, in the format of `grep
-H`.

The key is the document and the value is the line, so the output is sorted by document. Values keep
the order of the input, so the lines of a document stay in their original order, wherever it was
split. A compiled kernel preselects the lines that can match: see
`engine.mapreduce.apps.grep_filter`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

from engine.errors import UsageError
from engine.mapreduce.apps.patterns import compile_pattern
from engine.mapreduce.apps.text_job import NOT_SET, TEXT_OPTIONS, TextJob, text_option
from engine.mapreduce.inputs.records.line_records import split_lines
from engine.mapreduce.job import Pair

__all__ = ["Grep"]


class Grep(TextJob):
    """The built-in job `grep`, which writes `document:line` for each line that matches the option
    `pattern`. With `fold_case`, it ignores case."""

    options: ClassVar[dict[str, Any]] = {"pattern": "", "fold_case": NOT_SET, **TEXT_OPTIONS}
    _engine_has_field = False

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self._engine_has_field = bool(text_option(self, "field"))
        if not self.settings["pattern"]:
            raise UsageError("grep: no pattern; give one with --set pattern=REGEX.")
        compile_pattern(self.settings["pattern"], "grep: pattern")
        self._search = re.compile(search_pattern(self)).search

    def map(self, document: str, record: str) -> Iterator[Pair]:
        """Yield (document, line) if the line matches. A text of `--field` or from memory may have
        several lines, and each is tested."""
        if type(record) is not str:
            self._engine_check_text(record)
        if not self._engine_has_field and ("\n" not in record or self.records != "lines"):
            if self._search(record):
                yield document, record
            return
        for line in split_lines(record if record.endswith("\n") else f"{record}\n"):
            if self._search(line):
                yield document, line

    def reduce(self, key: str, values: Iterable[str]) -> Iterator[Pair]:
        """Yield each line unchanged."""
        for line in values:
            yield key, line

    def line(self, key: str, value: str) -> str:
        """Return `document:line`."""
        return f"{key}:{value}"


def search_pattern(job: TextJob) -> str:
    """Return the regular expression of a `Grep` job, with `(?i)` in front if its option `fold_case`
    is set."""
    pattern: str = job.settings["pattern"]
    return f"(?i){pattern}" if text_option(job, "fold_case") else pattern

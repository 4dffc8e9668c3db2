"""The report and the evidence folder that all six kinds of fault tests share.

They are the tests of a store, a replicated class, a client program, a server, a job and files.

A command uses them with three functions of `engine_cmd.instruments.reporting`:

    evidence_flag(parser, "the history and the logs")
    ...
    with EvidenceFolder(flags.evidence, "server.chaos") as evidence:
        verdict = run()  # or run(evidence.create()), if the test writes there all the time
        if folder := evidence.keep(verdict == "failed"):
            save_logs(folder)
    repeat = repeat_command(parser, argv, seed=seed)
    report = FaultReport(verdict, reason, seed, details, folder, repeat, {"faults": faults})
    return print_report(report, as_json=flags.json)
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Self

from engine.errors import RefusedError, UsageError
from engine.record import Record
from engine.terminal import Verbatim, quote_path

FILES_SHOWN_MAX = 6


class FaultReport(Record):
    """The result of a fault test."""

    verdict: str
    """`ok`, `failed` or `undecided`."""
    reason: str
    """The sentence that is printed after the verdict and its colon."""
    seed: int
    details: Sequence[str]
    """The lines before the verdict, such as figures and findings."""
    evidence: str
    """The folder of evidence, or "" if none is kept."""
    repeat: str
    """Shell command that repeats the run; "" if there is none, as in a pytest fixture."""
    own_keys: Mapping[str, object]
    """JSON keys that are specific to this kind of test. They may override `error`, which by default
    repeats `reason`."""

    def lines(self) -> list[str]:
        """Return the report as lines of text: the details, the verdict, the evidence folder if one
        is kept, and after a failure the command that repeats the test."""
        lines = [*self.details, f"{self.verdict}: {self.reason}"]
        if self.evidence:
            names = sorted(os.listdir(self.evidence), key=_with_padded_numbers)
            if len(names) > FILES_SHOWN_MAX:
                names[FILES_SHOWN_MAX:] = ["…"]
            listing = ", ".join(names) or "no files"
            lines.append(Verbatim(f"evidence in {quote_path(self.evidence)}: {listing}"))
        if self.repeat and self.verdict == "failed":
            lines.append(Verbatim(f"repeat it: {self.repeat}"))
        return lines

    def to_json(self) -> dict[str, object]:
        common = {
            "verdict": self.verdict,
            "reason": self.reason,
            "seed": self.seed,
            "evidence": os.path.abspath(self.evidence) if self.evidence else None,
            "repeat": self.repeat or None,
            "error": None if self.verdict == "ok" else self.reason,
        }
        return {**common, **self.own_keys}


class EvidenceFolder:
    """The folder in which a fault test leaves histories, logs and files. Raises EngineError.

    If the user has `given` a folder, it is created at once and never removed. It must be empty,
    unless `may_have_files`.

    Otherwise a folder `NAME-…` is created in `parent` on first use. It is removed at the end of the
    `with` block, unless `keep` has kept it. If `parent` is None or cannot be written, the folder is
    created among the temporary files. Pass None if the working directory is under test.
    """

    def __init__(
        self, given: str, name: str, parent: str | None = ".", *, may_have_files: bool = False
    ) -> None:
        self._path, self._name, self._parent = given, name, parent
        self._is_kept, self._is_new = bool(given), not os.path.lexists(given)
        if not given:
            return
        try:
            os.makedirs(given, 0o700, exist_ok=True)
            if not may_have_files and os.listdir(given):
                raise RefusedError(f"{given} is not empty: name a new folder.")
        except OSError as error:
            raise _cannot_create(given, error) from None

    def create(self) -> str:
        """Create the folder if it does not exist yet, and return its path."""
        if not self._path:
            parent = self._parent if self._parent and os.access(self._parent, os.W_OK) else None
            try:
                path = tempfile.mkdtemp(prefix=f"{self._name}-", dir=parent)
            except OSError as error:
                raise _cannot_create(error.filename or "A temporary folder", error) from None
            self._path = os.path.basename(path) if parent == "." else os.path.abspath(path)
        return self._path

    def keep(self, is_needed: bool) -> str:
        """Keep the folder after the test if `is_needed` is true or the user has named it. Return
        its path if it is kept, or else ""."""
        self._is_kept |= is_needed
        return self.create() if self._is_kept else ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if self._path and not self._is_kept:
            shutil.rmtree(self._path, ignore_errors=True)
        elif error_type and self._is_new:
            # Remove the folder only if it is empty, as it is after a run that could not start.
            with suppress(OSError):
                os.rmdir(self._path)


def _with_padded_numbers(name: str) -> str:
    return re.sub(r"\d+", lambda number: number[0].zfill(20), name)


def _cannot_create(path: str, error: OSError) -> UsageError:
    return UsageError(
        f"{path} cannot be created ({error.strerror}): name another folder with --evidence."
    )

"""`count`: `engine count` inside a program or a notebook."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Mapping
from importlib.util import find_spec
from typing import Any

from engine.errors import UsageError
from engine.extras import install_advice
from engine.json_text import json_text
from engine.kernels.frequencies import Batch
from engine.mapreduce.counting.sorted_table import PIECE_ROWS
from engine.mapreduce.counting.word_counts import WordCounts
from engine.mapreduce.counting.work_folder import WorkFolder
from engine.mapreduce.library import Path, check_on, input_names, program_request, selection_options
from engine.terminal import print_notice


def count(
    *inputs: Path | Iterable[Path],
    against: Path | Iterable[Path] = (),
    collocations: bool = False,
    min_documents: int | None = None,
    top: int | None = None,
    arrow: bool = False,
    stop_words: Path | Iterable[str] | None = None,
    lemmas: Path | Mapping[str, str] | None = None,
    include: str | Iterable[str] = (),
    exclude: str | Iterable[str] = (),
    skip_unreadable: bool = False,
    replace_invalid: bool = False,
    resume: bool = False,
    workers: int | None = None,
    reducers: int | None = None,
    on: Any = "",
    conf: Mapping[str, object] | None = None,
    memory: int | None = None,
    scratch: Path | None = None,
    skip_bad: int = 0,
    encoding: str = "",
    **options: object,
) -> Any:
    """Count the words of files, folders, archives or URLs on every core.

    Returns a `Counter` of words, most frequent first. With the option `by`, its keys are tuples
    (group, word). With `arrow=True`, the result is a `pyarrow.Table` with the columns of
    `engine count --out`, which takes far less memory. For a result that does not fit into memory,
    use that command.

    * `top` limits the number of rows, in each group if there are groups.
    * `min_documents` leaves out the words that occur in fewer documents.
    * `against` is a second corpus to compare with, and `collocations` ranks pairs of words. Both
      require `arrow=True`.
    * `stop_words` is a language, a file, or the words themselves.
    * `lemmas` is a file, or a dict that maps each form to its lemma.
    * `options` are the flags of `engine count` for words and fields, such as `lower=True`,
      `ngram="1-3"`, `field="text"` or `by="document"`.
    * `resume` uses the finished work of a count that has ended at an unreadable input.
    * The other arguments mean the same as for `run`.

    Raises an `engine.errors.EngineError`. Warnings are printed to stderr.
    """
    others = input_names([against or ()])
    _check_result_type(arrow=arrow, is_comparison=bool(others), collocations=collocations)
    _check_limits(top=top, min_documents=min_documents)
    check_on(on)
    request = program_request(
        "wordcount",
        inputs=input_names(inputs),
        options=selection_options(include, exclude, skip_unreadable, replace_invalid),
        workers=workers,
        reducers=reducers or 0,
        on=on,
        conf=conf,
        memory=memory,
        scratch=scratch,
        skip_bad=skip_bad,
        encoding=encoding,
        resume=resume,
    )
    with WorkFolder(None, request) as folder:
        options |= _word_list_options(folder, stop_words, lemmas)
        request = request._replace(options=(*request.options, *_job_options(options)))
        counts = WordCounts(
            request, others, collocations=bool(collocations), min_documents=min_documents or 1
        )
        return _run_and_collect(counts, folder, top, arrow=arrow)


def _check_result_type(*, arrow: bool, is_comparison: bool, collocations: bool) -> None:
    """Raise UsageError if pyarrow is needed and missing, or if the result has several numbers per
    key, which a `Counter` cannot hold."""
    # Pyarrow is not imported before workers are forked, since it starts threads.
    if arrow and find_spec("pyarrow") is None:
        raise UsageError(f"arrow=True needs pyarrow; {install_advice('parquet')}")
    if is_comparison and not arrow:
        raise UsageError("A comparison has several figures for each word; add arrow=True.")
    if collocations and not arrow:
        raise UsageError("Collocations have several scores for each pair; add arrow=True.")


def _word_list_options(
    folder: WorkFolder,
    stop_words: Path | Iterable[str] | None,
    lemmas: Path | Mapping[str, str] | None,
) -> dict[str, object]:
    """Return the job's options `stop_words` and `lemmas`.

    The job reads both from files, so words that the caller has in memory are saved in `folder`.
    """
    options: dict[str, object] = {}
    if isinstance(stop_words, str | os.PathLike | None):
        options["stop_words"] = stop_words
    elif listed := list(map(str, stop_words)):
        options["stop_words"] = _saved_list(folder, "stop-words.json", listed)
    if isinstance(lemmas, Mapping):
        _check_lemmas(lemmas)
        lemmas = _saved_list(folder, "lemmas.json", dict(lemmas))
    options["lemmas"] = lemmas
    return options


def _run_and_collect(
    counts: WordCounts, folder: WorkFolder, top: int | None, *, arrow: bool
) -> Any:
    """Run the count, print its warnings, and return its rows as an Arrow table or a `Counter`."""
    with counts.session():
        counts.run(folder)
        for warning in counts.warnings():
            print_notice(warning)
        if not arrow:
            return _counter(counts.batches(top))
        from engine.mapreduce.counting.arrow_tables import arrow_table

        return arrow_table(counts.columns, counts.batches(top, PIECE_ROWS))


def _check_limits(**limits: object) -> None:
    for name, value in limits.items():
        if value is not None and (type(value) is not int or value < 1):
            expected = "a whole number above 0, or None for all words"
            raise UsageError(f"{name} is {expected}, not {value!r:.80}.")


def _check_lemmas(lemmas: Mapping[Any, Any]) -> None:
    wrong = next((pair for pair in lemmas.items() if not isinstance(pair[1], str | list)), None)
    if wrong or not lemmas:
        found = f"has {wrong!r:.80}" if wrong else "is empty"
        raise UsageError(f"lemmas {found}; give the lemma of each form, as in {{'ran': 'run'}}.")


def _saved_list(folder: WorkFolder, name: str, listed: object) -> str:
    """Write a list of words as JSON into the work folder, and return its path."""
    with open(path := os.path.join(folder.path, name), "w", encoding="ascii") as file:
        file.write(json_text(listed))
    return path


def _job_options(options: Mapping[str, object]) -> Iterable[tuple[str, str]]:
    """Convert keyword arguments of `count`, such as `lower=True`, to the (name, text) options that
    the flags of the same names would give."""
    for name, value in options.items():
        dashed = name.replace("_", "-")
        if value is None:
            continue
        if isinstance(value, bool):
            value = "yes" if value else "no"
        elif isinstance(value, list | tuple):
            value = ("-" if name == "ngram" else "\n").join(map(str, value))
        elif not isinstance(value, str | int | os.PathLike):
            raise UsageError(f"{name} takes what --{dashed} takes, not {value!r:.80}.")
        yield dashed if name.startswith("csv_") else name, str(value)


def _counter(batches: Iterable[Batch]) -> Counter[Any]:
    found: Counter[Any] = Counter()
    for batch in batches:
        keys: Iterable[Any] = batch.words.to_list()
        if batch.groups is not None:
            indexes = memoryview(batch.group_indexes).cast("i")
            keys = zip(map(batch.groups.to_list().__getitem__, indexes), keys, strict=True)
        dict.update(found, zip(keys, memoryview(batch.numbers[0]).cast("q"), strict=True))
    return found

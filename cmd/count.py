"""`engine count`: counts the words of texts, and prints the table or writes it to a file or an HTML
page."""

from __future__ import annotations

import sys
from itertools import chain, islice
from time import monotonic

from engine.errors import EngineError, UsageError
from engine.static_typing import TYPE_CHECKING, Any, Iterable, Iterator, Sequence
from engine.terminal import Verbatim, print_lines, print_notice, terminal_width
from engine_cmd.mr.flags import make_request, place_arguments, positive_int, reading_arguments
from engine_cmd.plain_flags import PlainParser

if TYPE_CHECKING:
    from argparse import Namespace

    from engine.mapreduce.counting.table_file import TableFile
    from engine.mapreduce.counting.word_counts import WordCounts
    from engine.mapreduce.request import Request
    from engine.storage.result_file import ResultFile
    from engine_cmd.mr.flags import Declarations

DESCRIPTION = """\
Count the words of texts, documents and archives on every core, and print the most frequent
ones or write all as one table. It is the job wordcount with --words prose and --extract."""
EXAMPLES = """\
examples:
  engine count texts
  engine count texts --lower --stop-words english --out freq.csv
  engine count books.zip --ngram 1-3 --min-count 5 --out phrases.parquet
  engine count texts --by document --out counts.parquet
  engine count chats.jsonl --field messages.content --top 50
  engine count austen --against dickens --html keywords.html
  engine count texts --lower --collocations --min-documents 3
  engine count texts --out freq.csv --resume  # after a crash
"""
PRINTED_ROWS = 10
WORD_WIDTH = 24
"""Terminal columns to keep free for the words in a printed table. If the headings leave fewer, they
are split over two lines."""
ALL = 0
"""Value that `--top all` is parsed to."""


def main(argv: list[str]) -> int:
    """Run `engine count`. An ordinary command line is parsed without `argparse`, which is slow to
    import."""
    plain = PlainParser()
    count_arguments(plain)
    if (flags := plain.parse(argv)) is None:
        from engine_cmd.flags import Parser

        parser = Parser(prog="engine count", description=DESCRIPTION, epilog=EXAMPLES)
        count_arguments(parser)
        flags = parser.parse_args(argv)
    _run(flags)
    return 0


def count_arguments(parser: Declarations) -> None:
    """Declare the arguments and flags of `engine count`."""
    help_text = "files, folders, archives, globs such as 'logs/**/*.gz', URLs, or - for stdin"
    parser.positionals("inputs", "INPUT", help_text)
    help_text = "write the table to a .csv, .tsv, .jsonl or .parquet file or URL; - is stdout"
    parser.option("--out", "FILE", help_text)
    help_text = (
        f"keep the first K rows (of each group, with --by), or `all` (default: {PRINTED_ROWS}; "
        "with --out, all)"
    )
    parser.option("--top", "K", help_text, type=_top)
    parser.repeatable(
        "--against",
        "INPUT",
        "rank words by how much their frequency differs from that in this corpus "
        "(log-likelihood); repeatable",
    )
    parser.flag("--collocations", "rank pairs of neighbouring words by log-likelihood")
    help_text = "leave out words and phrases that occur in fewer than K documents"
    parser.option("--min-documents", "K", help_text, type=positive_int, default=1)
    parser.option("--html", "FILE", "write an HTML page with the top words and a Zipf plot")
    help_text = (
        "format of the table: csv, tsv, jsonl or parquet (default: from the extension of --out). "
        "Without --out, the table goes to stdout"
    )
    parser.option("--format", "NAME", help_text, dest="output_format", default="")
    help_text = (
        "compress the table with gzip, bz2, xz or zstd (default: from the extension of --out)"
    )
    parser.option("--compress", "NAME", help_text, default="")
    parser.flag(
        "--spreadsheet",
        "write CSV that Excel and LibreOffice open without turning words into numbers or formulas",
    )
    parser.exclusive_flags(
        {
            "--resume": "continue a count that was killed",
            "--force": "replace an existing table, or a file at --html that is not such a page",
        }
    )
    reading_arguments(parser)
    place_arguments(parser)
    help_text = (
        "number of tasks that add up the counts (default: the number of cores or of workers, "
        "whichever is larger; on Spark 10)"
    )
    parser.option("--reducers", "R", help_text, type=positive_int, default=0)
    help_text = "folder for temporary files, on Spark also a URL (default: beside --out)"
    parser.option("--scratch", "DIR", help_text)
    parser.switch(
        "--progress", "show progress and time left on stderr (default: if stderr is a terminal)"
    )


def _top(text: str) -> int:
    return ALL if text == "all" else positive_int(text)


def _run(flags: Namespace) -> None:
    from engine.mapreduce.inputs.input_files import without_file_scheme

    if flags.out is None and (flags.output_format or flags.compress or flags.spreadsheet):
        flags.out = "-"
    flags.app = "wordcount"
    if flags.out:
        flags.out = without_file_scheme(flags.out)
    request = make_request(flags)
    if flags.html is None:
        _count(flags, request, None)
        return
    page = _page_file(flags, request)
    with page.without_earlier():
        _count(flags, request, page)


def _count(flags: Namespace, request: Request, page: ResultFile | None) -> None:
    from engine.mapreduce.counting.table_file import TableFile
    from engine.mapreduce.counting.word_counts import WordCounts
    from engine.mapreduce.counting.work_folder import WorkFolder
    from engine.runtime.termination import Termination
    from engine_cmd.mr.results import StdoutToStderr

    started_at = monotonic()
    counts = WordCounts(
        request,
        tuple(flags.against),
        collocations=flags.collocations,
        min_documents=flags.min_documents,
    )
    file = None if flags.out is None else TableFile(counts, flags.top or None)
    is_stdout = file is not None and file.is_stdout
    if is_stdout and flags.json:
        raise UsageError("The table and --json both need standard output; give --out FILE.")
    result = file.path if file and not file.is_stream else None
    if result is None and page and not page.is_stream:
        result = page.name
    folder = WorkFolder(result, counts.requests[0])
    with Termination(), folder, counts.session():
        with StdoutToStderr(flags.json or is_stdout):
            counts.run(folder)
        for warning in counts.warnings():
            print_notice(warning)
        if page is not None:
            from engine.web.count_page import render_page

            page.write(render_page(counts))
        try:
            if file is not None:
                file.write(folder)
        except EngineError, KeyboardInterrupt:
            if page is not None:
                page.remove()
            raise
        _print_result(flags, counts, file, monotonic() - started_at)


def _page_file(flags: Namespace, request: Request) -> ResultFile:
    from os.path import realpath

    from engine.mapreduce.result_paths import job_result_file
    from engine.web.count_page import PAGE

    requests = [request, request._replace(inputs=tuple(flags.against))]
    page = job_result_file(
        "--html", flags.html, PAGE, requests, force=flags.force, makes_folder=True
    )
    if flags.out and realpath(flags.out) == page.path and not page.is_stream:
        raise UsageError(f"--out and --html both name {flags.html}; give two files.")
    return page


# --- printing ------------------------------------------------------------------------------------


def _print_result(
    flags: Namespace, counts: WordCounts, file: TableFile | None, seconds: float
) -> None:
    from engine.mapreduce.result_paths import shown_path
    from engine_cmd.mr.results import documents_line, summary_lines

    rows: Iterable[tuple[Any, ...]]
    if file is None:
        rest = counts.rows(PRINTED_ROWS if flags.top is None else flags.top or None)
        first = list(islice(rest, 1))
        rows = chain(first, rest)
    else:
        first = file.first_rows
        rows = first if not file.is_stdout and counts.by is None else ()
    places = {"table": file.path if file else None, "page": flags.html}
    paths = {name: shown_path(path) for name, path in places.items() if path}
    summaries = counts.summaries
    if len(summaries) == 1 and not flags.resume:
        summaries = [summaries[0]._replace(seconds=seconds)]
    if flags.json:
        from engine_cmd.mr.results import print_json_object, summary_json

        result, *others = (
            summary_json(summary) | {"totals": _totals_json(counts, index)}
            for index, summary in enumerate(summaries)
        )
        top = [dict(zip(counts.columns, row, strict=True)) for row in rows]
        result |= {"output": paths.get("table", ""), "page": paths.get("page", ""), "top": top}
        result |= {"rows": file.rows if file else len(top)}
        print_json_object(result | ({"against": others[0]} if others else {}))
        return
    lines = []
    for index, summary in enumerate(summaries):
        for sample in summary.samples:
            print_notice(f"skipped: {sample}")
        lines += summary_lines("against" if index else "count", counts.requests[0], summary)
        lines += [
            f"  {text}" for text in (documents_line(summary), _totals_line(counts, index)) if text
        ]
    if not first:
        lines.append(f"the table has no rows; {counts.advice_for_empty_table()}")
    lines += [f"{name} in {path}" for name, path in paths.items()]
    print_lines(*lines, stderr=file is not None and file.is_stdout)
    table = map(Verbatim, _aligned(counts.columns, rows))
    while batch := list(islice(table, 1000)):
        print_lines(*batch)


def _totals_json(counts: WordCounts, corpus: int) -> dict[str, int] | None:
    by_size = counts.totals(corpus).by_size
    return None if by_size is None else {str(size): total for size, total in by_size.items()}


def _totals_line(counts: WordCounts, corpus: int) -> str:
    """Return the summary line with the totals from which the table's rates per million or scores
    are computed. Return "" if the only total is the number of words, which the summary already has.
    """
    totals = counts.totals(corpus)
    if counts.collocations:
        return f"scores: from {totals.describe()}"
    if totals.by_size and list(totals.by_size.values()) == [counts.summaries[corpus].words]:
        return ""
    return f"per million: of {totals.describe()}"


def _number_format(column: str, columns: Sequence[str]) -> str:
    if "million" in column:
        return ",.1f"
    if "log" not in column and column != "pmi":
        return ","
    return "+,.2f" if "log_ratio" in columns else ",.2f"


def _aligned(columns: Sequence[str], rows: Iterable[tuple[Any, ...]]) -> Iterator[str]:
    """Yield the lines of the printed table, with aligned columns. The word comes last, since its
    width on a terminal is unknown."""
    at = columns.index("word")
    names = columns[at + 1 :]
    forms = [_number_format(name, names) for name in names]
    titles = [name.replace("_", " ") for name in names]
    headings, columns_max = [titles], terminal_width(sys.stdout)
    if columns_max and len("  ".join(titles)) + WORD_WIDTH > columns_max:
        headings = [[title.rpartition(" ")[half] for title in titles] for half in (0, 2)]
    line, group = "", None
    for row in rows:
        if not line:
            cells = zip(*headings, map(format, row[at + 1 :], forms), strict=True)
            widths = (max(map(len, (*column, "1,000,000"))) for column in cells)
            line = "".join(f"{{:>{width}}}  " for width in widths) + "{}"
            if columns_max:
                yield ""
            yield from (line.format(*upper, "").rstrip() for upper in headings[:-1])
            yield line.format(*headings[-1], "word")
        if at and row[0] != group:
            group = row[0]
            yield f"{columns[0]}: {group}"
        yield line.format(*map(format, row[at + 1 :], forms), row[at])

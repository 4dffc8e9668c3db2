"""Flags of the commands that run a job, and their conversion to a `Request`.

The same functions declare the flags in a `Parser` (argparse) or in the faster `PlainParser`. So an
ordinary command line is parsed without importing `argparse`.
"""

from __future__ import annotations

import os
import sys

from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from argparse import Namespace
    from typing import Any, Protocol

    from engine.mapreduce.request import Request

    class Declarations(Protocol):
        """Interface of an object in which flags can be declared, such as a `Parser` or a
        `PlainParser`."""

        def positional(self, name: str, metavar: str, help_text: str, /) -> None: ...
        def positionals(self, name: str, metavar: str, help_text: str, /) -> None: ...
        def flag(self, name: str, help_text: str, /) -> None: ...
        def exclusive_flags(self, help_texts: dict[str, str], /) -> None: ...
        def switch(self, name: str, help_text: str, /) -> None: ...
        def hidden_option(self, name: str, /) -> None: ...
        def option(self, name: str, metavar: str, /, *text: Any, **details: Any) -> None: ...
        def repeatable(self, name: str, metavar: str, /, *text: Any, **details: Any) -> None: ...


APP_HELP = (
    "the job: a built-in one (see `engine mr apps`), module:Class, or FILE.py; "
    "write FILE.py:Class if the file has several jobs"
)
MEGABYTE = 1 << 20
UNITS = {"": MEGABYTE, "K": 1 << 10, "M": MEGABYTE, "G": 1 << 30, "T": 1 << 40}
OPTION_FLAGS = (
    "fold_case", "field", "strip_gutenberg", "ngram", "ngram_per_line", "min_count", "stop_words",
    "words", "word_pattern", "lower", "language", "no_numbers", "no_dictionary",
    "ngram_per_sentence", "by", "stem", "lemmas",
)  # fmt: skip
"""Flags that are short for `--set NAME=VALUE`."""
CSV_FLAGS = {
    "csv-delimiter": ("CHAR", "separator of CSV fields, or tab (default: detected in each file)"),
    "csv-quote": ("CHAR", 'quote character of CSV fields, or none (default: ")'),
    "csv-escape": ("CHAR", "escape character in CSV fields (default: quotes are doubled)"),
    "csv-skip-lines": ("N", "number of lines to skip at the top of each CSV file"),
    "csv-comment": ("TEXT", "skip the lines of CSV files that begin with this text"),
    "csv-columns": ("A,B,…", "names of the columns of CSV files without a header"),
}
"""The `--csv-…` flags, each with its metavar and its help text. They override the job's `csv_…`
attributes, and are passed to it as options with the names of the flags."""


def run_arguments(parser: Declarations, *, app: bool = True) -> None:
    """Add the flags of `engine mr run`. With `app=False`, leave out the argument that names the
    job."""
    job_arguments(parser, app=app)
    place_arguments(parser)


def place_arguments(parser: Declarations) -> None:
    """Add the flags that say where a job runs and with how many workers: `--on`, `--conf` and
    `--workers`."""
    help_text = (
        "where the job runs: inline (this process), local (worker processes), spawn (workers that "
        "are new processes, and not copies of the program), spark (the cluster of spark-submit), "
        "spark://HOST:PORT (a standalone master) or sc://HOST:PORT (Spark Connect); by default "
        "local, but a small input (below 16 MB) gets at most one worker"
    )
    places = _Places(("inline", "local", "spawn", "spark", "spark://HOST:PORT", "sc://HOST:PORT"))
    parser.option("--on", "WHERE", help_text, choices=places, default="")
    help_text = "set a property of the Spark session; repeatable"
    parser.repeatable("--conf", "NAME=VALUE", help_text, type=_name_and_value)
    help_text = "number of worker processes (default: number of cores)"
    parser.option("--workers", "N", help_text, type=positive_int)


def job_arguments(
    parser: Declarations, *, parallel: bool = True, app: bool = True, repeated: bool = False
) -> None:
    """Add the flags that all verbs which run a job have in common.

    `parallel=False` leaves out those that need several workers or output files. `repeated` is for
    verbs that run the job many times, such as `chaos`: they choose the output folders themselves
    and show their own progress, so they get no flags for that.
    """
    if app:
        parser.positional("app", "APP", APP_HELP)
    help_text = "files, folders, archives, globs such as 'logs/**/*.gz', "
    if repeated:
        help_text += "or URLs such as s3://… or https://…"
    else:
        help_text += (
            "- for standard input, URLs such as s3://… or https://…, or kv://… for the keys of a "
            "store"
        )
    parser.positionals("inputs", "INPUT", help_text)
    if repeated:
        from argparse import SUPPRESS

        parser.option("--out", "OUT", SUPPRESS, default="")  # the verb refuses it, with a reason
        parser.option("--scratch", "DIR", "folder for temporary files (default: $TMPDIR)")
    else:
        _output_arguments(parser)
    if parallel:
        help_text = "number of reduce tasks, each of which writes one output file (default: 10)"
        parser.option("--reducers", "R", help_text, type=positive_int, default=10)
    help_text = "format of the output: text (default), csv, jsonl, parquet or pairs"
    parser.option("--format", "NAME", help_text, dest="output_format", default="")
    parser.option("--compress", "NAME", "compress the output: gzip, bz2, xz or zstd", default="")
    help_text = "write CSV in which Excel and LibreOffice will not turn text into numbers or dates"
    parser.flag("--spreadsheet", help_text)
    help_text = (
        "keep the job's manifest out of the way of programs that read OUT: hidden (enough for "
        "Spark and pyarrow), or beside, which puts it next to OUT (needed for Polars)"
    )
    parser.option("--manifest", "WHERE", help_text, default="")
    reading_arguments(parser)
    if parallel:
        parser.option(
            "--record-timeout",
            "S",
            "treat a record or key as bad if it takes more than S seconds (default: no limit)",
            type=_positive_seconds,
        )
    if not repeated:
        _watch_arguments(parser)


def reading_arguments(parser: Declarations) -> None:
    """Add the flags that say what a job reads, and how."""
    help_text = (
        "memory per worker: 512, 512M or 1G "
        "(default: 512, or less to fit 60 percent of the available memory)"
    )
    parser.option("--memory", "MB", help_text, type=_memory_bytes)
    help_text = "skip up to N records or keys that cannot be processed (default: 0)"
    parser.option("--skip-bad", "N", help_text, type=non_negative_int, default=0)
    selection_arguments(parser)
    text_arguments(parser)
    help_text = "set an option of the job; repeatable"
    parser.repeatable("--set", "NAME=VALUE", help_text, type=_name_and_value)
    help_text = "encoding of the inputs that are not in UTF-8, UTF-16 or UTF-32, such as cp1252"
    parser.option("--encoding", "NAME", help_text, default="")
    for name, (metavar, help_text) in CSV_FLAGS.items():
        parser.option(f"--{name}", metavar, help_text)
    parser.flag("--json", "print the result, or the error, as one JSON object")
    parser.hidden_option("--isa")


def _output_arguments(parser: Declarations) -> None:
    """Add the flags that say where the files of a job go."""
    help_text = (
        "folder or URL for the output files (mr-out-0, …), or kv://… to write into a store; "
        "may be left out with --top"
    )
    parser.option("--out", "OUT", help_text)
    parser.option("--top", "K", "print the K keys with the largest values", type=positive_int)
    parser.option("--scratch", "DIR", "folder for intermediate files (default: OUT/.job)")
    parser.exclusive_flags(
        {
            "--resume": "resume a killed job",
            "--force": "replace an earlier job's output, and a file at --report that is no report",
        }
    )


def selection_arguments(parser: Declarations) -> None:
    """Add the flags that choose among the files of the inputs."""
    help_text = "read only files and archive members that match this pattern, such as '*.txt'"
    parser.repeatable("--include", "PATTERN", help_text)
    help_text = "leave out files and archive members that match this pattern"
    parser.repeatable("--exclude", "PATTERN", help_text)
    parser.flag("--skip-unreadable", "skip files that cannot be read, and report how many")
    parser.flag("--replace-invalid", "read bytes that are invalid in their encoding as U+FFFD")


def text_arguments(parser: Declarations) -> None:
    """Add the flags for words and fields, such as `--lower`, which set options of the built-in jobs
    `wordcount`, `index` and `grep`."""
    help_text = "read only this JSON field (a.b if nested), or CSV or Parquet column; repeatable"
    parser.repeatable("--field", "NAME", help_text)
    parser.switch("--extract", "read the text of HTML, PDF and other documents, without markup")
    parser.flag("--strip-gutenberg", "leave out Project Gutenberg's licence around each book")
    help_text = (
        "what counts as a word: unicode (Unicode's word boundaries, UAX #29), prose (the same, but "
        "all apostrophes become ' and the underscores of _italics_ are removed), marks (a run of "
        "letters and their combining marks) or letters (a run of letters)"
    )
    parser.option("--words", "RULE", help_text, choices=("unicode", "prose", "marks", "letters"))
    help_text = "take each match of this regular expression (or of its plain group) as a word"
    parser.option("--word-pattern", "REGEX", help_text)
    help_text = "convert words to lower case; --no-lower makes --stem and --lemmas keep the case"
    parser.switch("--lower", help_text)
    help_text = (
        "language of the text: with fr, it or ca, elisions such as l'eau become two words; "
        "with tr or az, --lower turns I into a dotless i"
    )
    parser.option("--language", "CODE", help_text)
    parser.flag("--fold-case", "ignore case, using Unicode's simple case folding")
    parser.flag("--no-numbers", "leave out numbers, and n-grams that contain a number")
    help_text = "count each character of Chinese, Japanese and Thai text as a word"
    parser.flag("--no-dictionary", help_text)
    help_text = (
        "leave out the words in this file, and n-grams that contain them; "
        "a language such as english selects a standard list"
    )
    parser.repeatable("--stop-words", "FILE", help_text)
    help_text = "reduce words to their stems (Snowball), for a language such as english"
    parser.option("--stem", "LANGUAGE", help_text)
    help_text = "replace words by their lemmas; each line of FILE has a lemma and then its forms"
    parser.option("--lemmas", "FILE", help_text)
    help_text = (
        "count sequences of N words, which do not cross blank lines; "
        "N is 1 to 8, or a range such as 1-3"
    )
    parser.option("--ngram", "N", help_text, type=_ngram_sizes)
    parser.flag("--ngram-per-line", "end n-grams at every line end")
    parser.flag("--ngram-per-sentence", "end n-grams at the end of every sentence")
    help_text = "leave out words and n-grams that occur fewer than K times"
    parser.option("--min-count", "K", help_text, type=positive_int)
    help_text = "count each group separately; GROUP is document, folder, or the name of a field"
    parser.option("--by", "GROUP", help_text)


def _watch_arguments(parser: Declarations) -> None:
    """Add the flags for the progress line, the status page and the report."""
    help_text = "show progress and time left on stderr (default: if stderr is a terminal)"
    parser.switch("--progress", help_text)
    parser.flag("--status", "serve a status page on localhost, and write OUT-report.html")
    help_text = "like --status, but serve the page at this port instead of any free one"
    parser.option("--status-port", "PORT", help_text, type=_port)
    help_text = "write a report when the job ends: HTML, or JSON if FILE ends in .json"
    parser.option("--report", "FILE", help_text)


class _Places(tuple[str, ...]):
    """The choices of `--on` for argparse. Besides its items, it accepts any `spark://` or `sc://`
    address."""

    def __contains__(self, place: object) -> bool:
        return super().__contains__(place) or str(place).startswith(("spark://", "sc://"))


def _invalid(message: str) -> Exception:
    from argparse import ArgumentTypeError

    return ArgumentTypeError(message)


def _port(text: str) -> int:
    from engine_cmd.flags import int_between

    return int_between(0, 65535)(text)


def positive_int(text: str) -> int:
    if text.isascii() and text.isdigit() and int(text) > 0:
        return int(text)
    raise _invalid(f"{text!r} is not a whole number above 0")


def _ngram_sizes(text: str) -> str:
    return "-".join(str(positive_int(size)) for size in text.split("-", 1))


def non_negative_int(text: str) -> int:
    if text.isascii() and text.isdigit():
        return int(text)
    raise _invalid(f"{text!r} is not a whole number")


def _positive_seconds(text: str) -> float:
    from engine_cmd.flags import to_float

    seconds = to_float(text)
    if 0 < seconds < float("inf"):
        return seconds
    raise _invalid(f"{text!r} is not a number of seconds above 0")


def _memory_bytes(text: str) -> int:
    """Parse an amount of memory: a number of MB, or one with the unit K, M, G or T (or KB, KiB)."""
    number = text.strip().upper()
    if number[-1:] == "B":
        number = number[:-2] if number[-2:-1] == "I" else number[:-1]
    unit = number[-1:] if number[-1:] in ("K", "M", "G", "T") else ""
    digits = number.removesuffix(unit)
    if digits.isascii() and digits.isdigit() and int(digits) > 0:
        return int(digits) * UNITS[unit]
    raise _invalid(f"{text!r} is not an amount of memory; give 512, 512M or 1G")


def _name_and_value(text: str) -> tuple[str, str]:
    name, separator, value = text.partition("=")
    if name and separator:
        return name, value
    raise _invalid(f"{text!r} is not NAME=VALUE")


def _option_text(value: object) -> str:
    """Convert the value of a flag to the text of a job's option.

    True becomes "yes", and the values of a repeated flag are joined by newlines.
    """
    if value is True:
        return "yes"
    return "\n".join(value) if isinstance(value, list) else str(value)


def fix_hash_seed(flags: Namespace) -> None:
    """Restart the program `engine` with a fixed hash seed before it imports a user's job.

    Workers are forked from this process, and must hash strings in the same way in every run. If
    another program calls this command as a function, nothing is restarted, since that program would
    repeat its own work.
    """
    from engine.mapreduce.apps import BUILT_IN

    if flags.app in BUILT_IN or getattr(flags, "job", None):
        return
    program = sys.modules["__main__"]
    module = getattr(program.__spec__, "name", "")
    script = os.path.basename(getattr(program, "__file__", ""))
    is_engine = script == "engine" or module in ("engine.__main__", "engine_cmd.main")
    if is_engine and sys.argv[1:2] == ["mr"]:
        from engine.runtime.interpreter import HASH_SEED, with_hash_seed

        with_hash_seed(HASH_SEED)


def make_request(flags: Namespace) -> Request:
    """Build the `Request` for a job from parsed flags. Each flag sets the request's field of the
    same name. Fields for which the command has no flag keep their defaults."""
    from engine.mapreduce.client import Request
    from engine.mapreduce.inputs.input_files import SELECTION_OPTIONS

    fields = {name: value for name, value in vars(flags).items() if name in Request._fields}
    fields["inputs"] = tuple(flags.inputs)
    if getattr(flags, "progress", False) is None:
        fields["progress"] = sys.stderr.isatty()
    given = [(name, getattr(flags, name)) for name in OPTION_FLAGS]
    given += [(name, getattr(flags, name[6:].replace("-", "_"))) for name in SELECTION_OPTIONS]
    options = [(name, _option_text(one)) for name, one in given if one not in (None, False, [])]
    if flags.extract is not None:
        options.append(("extract", "yes" if flags.extract else "no"))
    if flags.lower is False:
        options.append(("lower", "no"))
    dialect = [(name, getattr(flags, name.replace("-", "_"))) for name in CSV_FLAGS]
    fields["options"] = (*flags.set, *options, *(one for one in dialect if one[1] is not None))
    fields["spark_settings"] = tuple(getattr(flags, "conf", ()))
    return Request(**fields)
